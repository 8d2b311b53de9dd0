"""The *store*: what a node keeps on its disks. ``swarmcache.disk`` is its interface.

Each row imports only from the rows below it.

    node/               all disks together: which one gets a copy, the account and the survey
    cache_directory/    one disk, put together from the parts below. Start with ``cache_dir.py``
    eviction/           finds and removes what goes, for room or for its age
    views/              the trees of jobs, made of links to the copies
    building/           makes the copy of a directory equal to a snapshot
    stays.py            why a copy stays
    directories/        the finished copies of directories: their checks, edits and removal
    replicas/           complete files, their users' links, and the claims of jobs
    downloads/          files that are not complete yet
    room/               the bytes and inodes that are stored and reserved, against the limits
    index/, records/    what is stored about files, and about directories
    files/              safe access to a cache directory
    logic/              the order of eviction, without I/O

``docs/internals/storage.md`` has the design.
"""
