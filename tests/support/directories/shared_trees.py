"""A tree whose small files root's copy shares with those of two users."""

import time

from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire.snapshot import Entry, Kind
from tests.support.directories.cached_trees import MTIME_NS, Tree
from tests.support.users import ANN, BEN

ROOT, FIRST, SECOND = User(0, "root"), User(ANN, "ann"), User(BEN, "ben")


class SharedTree(Tree):
    """Its files are readable by all, and each of its builds has a permit."""

    def __init__(self, root, files, user):
        entries = [
            Entry(name.encode(), Kind.FILE, len(data), MTIME_NS, data[0], mode=0o644)
            for name, data in files.items()
        ]
        super().__init__(root, files, user=user, extra=entries)

    def begin(self, cache, writable=()):
        site = cache.trees.site_files(self.source, self.user, self.snapshot)
        if site is not None:
            site.permit(site.offered, b"")
        arguments = (self.snapshot, time.time(), writable, site)
        return cache.trees.begin(self.source, self.user, *arguments)
