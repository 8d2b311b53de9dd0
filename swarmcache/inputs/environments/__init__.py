"""``swarmcache env``: Python environments that run from the cache."""
