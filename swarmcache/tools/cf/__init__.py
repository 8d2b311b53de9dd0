"""``swarmcache cf``: CacheManager compatibility. Start reading at ``main``."""
