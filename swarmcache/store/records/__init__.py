"""What a cache stores about its directories: records, charges and the order of scans.

The daemon writes them. ``cp`` and ``run`` read them without it, through ``reader.py``.
"""
