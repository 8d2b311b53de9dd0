"""The daemon's part in the site list. ``logic/keeper.py`` makes the decisions."""
