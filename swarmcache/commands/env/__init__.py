"""``swarmcache env``."""
