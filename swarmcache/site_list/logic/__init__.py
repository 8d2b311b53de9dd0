"""The decisions about the site list. Start reading at ``keeper.py``."""
