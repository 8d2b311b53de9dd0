"""Cached directories. Each copy is admitted, pinned, listed and evicted as a whole.

    <cache.dir>/.swarmcache/trees/<id>            the record of a copy
    <cache.dir>/.swarmcache/trees/<id>.<digest>   its snapshot
    <cache.dir>/<user>/<real path>                its files
    <cache.dir>/<user>/.swarmcache-evicted-*      what is left of an evicted copy

Small files are plain read-only files in the copy and have no index row. Large files are ordinary
replicas, which are held for as long as the copy exists. Start with ``registry.py``.
"""
