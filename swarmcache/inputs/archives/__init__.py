"""``swarmcache get --extract``: archives that are unpacked once per node and user."""
