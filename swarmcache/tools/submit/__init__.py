"""``swarmcache submit``: locality-aware job submission. Start reading at ``submit``."""
