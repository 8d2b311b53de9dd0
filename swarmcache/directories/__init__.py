"""Directories that are cached as a whole, and the views that give jobs their own trees of them.

``client/`` scans and reads with the user's rights, ``daemon/`` leads the request, and ``store/``
writes the copy, which ``records/`` describes. ``views/`` builds the trees of jobs, and ``workers/``
handles small files in processes. ``docs/internals/directories.md`` has the design.
"""
