"""Cluster membership and failure detection: SWIM with Lifeguard, as a state machine without I/O.

Start with ``state.py``. ``gossip.py`` is its I/O driver.
"""
