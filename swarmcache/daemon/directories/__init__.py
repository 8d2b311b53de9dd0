"""The daemon's side of caching a directory: see ``protocol/trees.py`` and ``snapshots.py``."""
