"""A job's tree that a cache fills from a snapshot."""

import os
from functools import partial
from pathlib import Path

from swarmcache.directories.views.daemon.handler import change_view
from swarmcache.engine.daemon.credentials import Credentials, acting_as
from swarmcache.engine.wire.local import LinkIntoView, ResetView
from tests.support.directories.cached_trees import ME


class Job:
    """A job's view in a cache."""

    def __init__(self, cache, number=0, user=ME):
        self.cache, self.user = cache, user
        self.directory = cache.disks.all[0]
        self.shared = Path(self.directory.path, user.name)
        self.top = self.shared / f"swarmcache-view-{number}"
        self.reset()

    def reset(self):
        change_view(self.cache, self.user, ResetView([bytes(self.top)]))

    def link(self, source, *writable):
        request = LinkIntoView([bytes(self.top) + os.fsencode(source)], list(writable))
        as_user = partial(acting_as, Credentials(self.user.uid, self.user.uid))
        return change_view(self.cache, self.user, request, as_user)

    def charge_bytes(self):
        return sum(size_bytes for _, _, size_bytes in self.directory.views.usage())
