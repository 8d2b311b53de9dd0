"""The crash-safe commit that turns files staged in ``partial/`` into replicas.

1. Insert the rows as DOUBTFUL, and move the space from reserved to stored.
2. Move the manifests into ``objects/``.
3. Move the data into ``objects/``.
4. The caller makes the users' links and marks the rows WRITTEN.

After a crash at any step a row is DOUBTFUL, so its file is hashed again before it is served.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress

from swarmcache.engine.layout.manifest_files import SUFFIX
from swarmcache.engine.layout.object_files import ObjectFiles
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.store.downloads.partial_files import PartialFiles
from swarmcache.engine.store.index.cache_index import CacheIndex
from swarmcache.engine.store.index.rows import Replica
from swarmcache.engine.store.space import Reservation
from swarmcache.errors import LocalError
from swarmcache.values.ids import VersionId


@contextmanager
def commit(
    replicas: Sequence[Replica],
    staged: PartialFiles,
    index: CacheIndex,
    objects: ObjectFiles,
    drop: Callable[[Replica], None],
    *,
    reservation: Reservation | None = None,
    users: Sequence[User] = (),
    packed: Sequence[VersionId] = (),
    requester: str = "",
) -> Iterator[None]:
    """Run steps 1 to 3, then the block as step 4. On failure, roll back with ``drop``.

    The caller holds ``ReplicaStore.lock``. For a batch, ``reservation`` is its space, the links of
    ``users`` are recorded with the rows, and the version ids in ``packed`` share the manifest file
    of the first of them. ``requester``: see ``CacheIndex.insert``. Raises OSError, LocalError.
    """
    ids = [replica.version_id for replica in replicas]
    with staged.hand_over(replicas, reservation):
        index.insert(replicas, users, requester)
    try:
        for version_id in packed[1:]:
            objects.enter(os.link, packed[0].hex() + SUFFIX, staged.fd, version_id, SUFFIX)
        linked = set(packed[1:])
        for version_id in ids:
            if version_id not in linked:
                objects.enter(os.rename, version_id.hex() + SUFFIX, staged.fd, version_id, SUFFIX)
        for version_id in ids:
            objects.enter(os.rename, version_id.hex(), staged.fd, version_id)
        yield
    except BaseException:
        for replica in replicas:
            with suppress(LocalError):  # ``ReplicaStore.retry_drops`` finishes it
                drop(replica)
        raise
