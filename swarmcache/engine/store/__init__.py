"""What a node stores on its disks. ``swarmcache.disk`` spans them all.

Start with ``cache_dir``, which builds the parts of one cache directory. ``disk_set`` and
``placement`` combine several. ``lease_journal`` and ``meeting_place`` are not part of the cache.
"""
