"""``swarmcache cp``: copies to a file server as the user, under a slot. Start reading at
``copy``."""
