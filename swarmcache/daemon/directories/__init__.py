"""The daemon's side of caching a directory: see ``protocol/directories.py``."""
