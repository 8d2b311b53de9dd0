"""``swarmcache doctor``: diagnose an installation. Start reading at ``checks``."""
