"""``swarmcache daemon`` and ``swarmcache tracker``."""
