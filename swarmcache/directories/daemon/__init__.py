"""The daemon's side of caching a directory: see ``engine/wire/directories.py``."""
