"""``swarmcache prefetch``: the command, and the daemon's part in it."""
