"""What a cache stores about its directories: records, charges, claims and the order of scans.

``directories/store/`` writes them. ``cp`` and ``run`` read them without the daemon, through
``reader.py``.
"""
