"""The daemon's part in the site list. ``core/site_list/keeper.py`` makes the decisions."""
