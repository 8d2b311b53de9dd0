"""Cached directories. Each is a *copy*: admitted, pinned, listed and evicted as a whole.

    <cache.dir>/.swarmcache/trees/<id>            the record of a copy
    <cache.dir>/.swarmcache/trees/<id>.<digest>   its snapshot
    <cache.dir>/<user>/<real path>                its copy

Small files are plain read-only files in the copy and have no index row. Large files are ordinary
replicas, the copy's *members*, which are held for as long as the copy exists.
"""
