"""The node's state machine and its parts: downloads, chunk selection, leases and seeding.

Start with ``state.py``. ``swarmcache/peer.py`` is the I/O driver that carries out its effects.
"""
