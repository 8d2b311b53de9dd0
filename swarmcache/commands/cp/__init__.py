"""``swarmcache cp``."""
