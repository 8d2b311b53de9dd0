"""The daemon's part in ``cp``: write slots, and replicas of the files that were written."""
