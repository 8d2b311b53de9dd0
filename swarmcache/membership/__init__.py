"""The daemon's place in the cluster: its ports, its tracker and the gossip.

``tracker_session.py`` drives failover, ``gossip.py`` the gossip, and ``sharing.py`` the swarms of
``--share``. Their state machines are in ``logic/``.
"""
