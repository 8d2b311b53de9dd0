"""``swarmcache get``."""
