"""A cache that a test of directories opens again and again, as after a stop or a crash."""

import os
from contextlib import contextmanager

from swarmcache.disk import Cache
from swarmcache.fs.user_tree import User
from swarmcache.storage.space import UNCOUNTED_MAX_BYTES

ME = User(os.getuid(), "me")


@contextmanager
def reopening(path):
    """Gives a function that closes the cache, without a flush if ``killed``, and opens it."""
    opened = []

    def reopen(room_mib=64, min_age_s=0.0, killed=False):
        for cache in opened:
            for directory in cache.all_directories if killed else ():
                directory.abandon()
            cache.close()
        limit_bytes = UNCOUNTED_MAX_BYTES + (room_mib << 20)
        limits = {"min_free": lambda _: 0, "max_usage": lambda _: limit_bytes}
        opened[:] = [Cache.open([path], min_age_s=min_age_s, **limits)]
        return opened[0]

    try:
        yield reopen
    finally:
        for cache in opened:
            cache.close()
