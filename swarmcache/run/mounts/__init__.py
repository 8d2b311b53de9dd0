"""``run --mount`` on a node: the agent holds a namespace, and the fetcher mounts the copies."""
