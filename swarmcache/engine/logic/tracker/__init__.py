"""The tracker's state machine: cluster membership, replica locations, torrents and slot leases.

Start with ``state.py``. ``net/tracker_server.py`` is its I/O driver.
"""
