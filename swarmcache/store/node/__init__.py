"""All cache directories of a node together. ``disk_set.py`` has those that are in use."""
