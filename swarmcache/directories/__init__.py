"""Directories that are cached as a whole, and the views that give jobs their own trees of them.

``client/`` scans and reads with the user's rights, and ``daemon/`` leads the request, for which
``store/building/`` writes the copy. ``views/`` has the requests for the trees of jobs.
``docs/internals/directories.md`` has the design.
"""
