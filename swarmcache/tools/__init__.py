"""The commands that inspect, administer and try out a cache, and adapters for other programs."""
