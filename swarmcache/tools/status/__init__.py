"""``swarmcache status``."""
