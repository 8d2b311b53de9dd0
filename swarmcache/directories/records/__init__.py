"""The files in which a cache describes its copies: manifests of replicas, records of directories.

``engine/store/`` writes them. ``cp`` and ``run`` read them without the daemon, through
``reader.py``.
"""
