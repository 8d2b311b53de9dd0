"""The parts of the node daemon. ``swarmcache/peer.py`` builds them; start with ``context.py``."""
