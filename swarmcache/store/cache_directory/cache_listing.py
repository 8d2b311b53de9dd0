"""Lists what one cache directory stores, and removes or pins what a command selects.

``CacheListing`` covers the replicas, and ``store/node/catalog.py`` the directories.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from enum import Enum
from itertools import filterfalse

from msgspec import Struct
from msgspec.structs import replace

from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.logic.claims import Job
from swarmcache.engine.logic.pin_owners import OWNER_MIN, OWNER_NAME
from swarmcache.engine.wire.control import KeptReplica
from swarmcache.engine.wire.snapshot import is_synthetic
from swarmcache.store.directories.registry import Registry
from swarmcache.store.eviction.remover import Remover
from swarmcache.store.index.rows import ListedReplica, Replica, Surveyed
from swarmcache.store.logic.reasons import Stay
from swarmcache.store.stays import Stays
from swarmcache.values.ids import CopyId, DirectoryId, VersionId, as_version_ids
from swarmcache.values.path_expansion import user_name
from swarmcache.values.usage import Use


class Removal(Enum):
    """The outcome of an attempt to remove a replica."""

    GONE = "the file is gone"
    UNLINKED = "the user's link is gone; others have theirs"
    PINNED = "it is pinned, and stays"
    ABSENT = "there is none, or none for this user"


class Forgotten(Struct, frozen=True):
    """The number and size of the replicas removed, and those that stay, each with the reason.

    ``were_pinned``: the removed ones that had pins, which the caller removes from all disks.
    ``staying``: the copies that were examined and not removed, whether ``kept`` names them or not,
    and the prefetched files of those that are directories.
    """

    dropped: int
    dropped_bytes: int
    kept: list[KeptReplica]
    were_pinned: Sequence[VersionId] = ()
    staying: Sequence[CopyId] = ()


# Called with candidates by id and a time. It evicts the candidates that were not used after that
# time, and returns the file count and the bytes of each one that it has evicted.
TakeAway = Callable[[Mapping[CopyId, Surveyed], float], Mapping[CopyId, tuple[int, int]]]


def newest_forgotten_s(disk: Registry, unused_s: float | None) -> float:
    """The latest time of last use that ``forget`` selects."""
    min_age_s = disk.replicas.partials.account.limits.min_age_s
    return time.time() - (min_age_s if unused_s is None else unused_s)


def forget_among(
    disk: Registry,
    pages: Iterable[list[Surveyed]],
    take_away: TakeAway,
    unused_s: float | None,
    *,
    force: bool,
    user: User | None,
    files_of: Callable[[CopyId], int] = lambda _: 1,
) -> Iterator[Forgotten]:
    """Remove the files or directories that are unused for ``unused_s`` (None: ``min_age``).

    Those in use stay, and without ``force`` pinned and claimed ones. ``user``: the one for
    whom ``take_away`` removes them, if not for all. ``files_of``: the number of selected files
    of a copy that stays. Slow. Raises LocalError.
    """
    for page in pages:
        newest_s = newest_forgotten_s(disk, unused_s)
        going = {copy.version_id: copy for copy in page if copy.last_used_s <= newest_s}
        gone = take_away(going, newest_s)
        staying = {copy.version_id: copy for copy in page if copy.version_id not in gone}

        # ``unused_s`` selects, whereas ``min_age`` protects: only then is a young copy named.
        named = [key for key in staying if key in going or unused_s is None]
        kept: list[KeptReplica] = []
        for key, stay in Stays(disk, newest_s).why(named).items():
            is_link = user is not None and disk.get(DirectoryId(key)) is None
            own_stay = stay.of(user.uid) if user and is_link else stay
            otherwise = Use.IN_USE if key in going else Use.YOUNG
            use, by = _cause(own_stay, user, force=force) or (otherwise, "")
            kept.append(KeptReplica(staying[key].path, use, by, files_of(key)))

        # Snapshots and packs are not reported, because their directory is.
        kept = [copy for copy in kept if not is_synthetic(copy.path)]
        files = sum(count for count, _ in gone.values())
        size_bytes = sum(size for _, size in gone.values())
        were_pinned = as_version_ids(key for key in gone if going[key].pinned)
        yield Forgotten(files, size_bytes, kept, were_pinned, list(staying))


def _cause(stay: Stay, user: User | None, *, force: bool) -> tuple[Use, str] | None:
    """The pin, claim or hold for which ``forget`` has left a copy, and ``KeptReplica.by``."""

    def first(jobs: Set[Job]) -> str:
        selected = [job for job in jobs if user is None or job.uid == user.uid]
        return str(min(selected)) if selected else ""

    if user and (others := stay.pinned_by - {user.uid}):
        return Use.PINNED, pin_owner_name(min(others))
    if stay.pinned_by and not force:
        return Use.PINNED, ""
    if stay.claimed_by and not force:
        return Use.CLAIMED, first(stay.claimed_by)
    if Use.HELD in stay.reasons:
        return Use.HELD, first(stay.held_by)
    return None


def pin_owner_name(uid: int) -> str:
    return OWNER_NAME if uid >= OWNER_MIN else user_name(uid)


class CacheListing:
    """Lists, removes and pins replicas. Thread-safe."""

    def __init__(self, registry: Registry, remover: Remover) -> None:
        self._store = store = registry.replicas
        self._registry, self._editor = registry, registry.editor
        self._root = store.root.path
        self._index = store.index
        self._remover = remover

    def entries(self, path: bytes, user: User | None = None) -> Iterator[list[ListedReplica]]:
        """The replicas that a path selects, in pages that are each quick to read.

        ``path``: a source, a cached copy, or a directory of either. ``user``: list only what this
        user is charged for; None lists everything.
        """
        name = self.owner_of(path)
        below = self.source_path(path)

        if user is not None:
            if name not in (None, user.name):
                return
            name = user.name
        for page in self._index.entries(below, name=name, uid=user.uid if user else None):
            outdated = self._index.outdated.among([entry.replica.version_id for entry in page])
            yield [self._current(entry, outdated) for entry in page]

    def source_path(self, path: bytes) -> bytes:
        """The path without ``<cache.dir>/<user>``. One outside the cache stays as it is."""
        if self.owner_of(path) is not None:
            return b"/" + path[len(self._root) + 1 :].partition(b"/")[2]
        return b"/" if path == self._root else path

    def owner_of(self, path: bytes) -> str | None:
        """The name of the user whose directory contains the path; None outside the cache."""
        above = self._root + b"/"
        if not path.startswith(above):
            return None
        return path[len(above) :].partition(b"/")[0].decode(errors="replace")

    def _current(self, entry: ListedReplica, outdated: set[VersionId]) -> ListedReplica:
        replica = entry.replica
        last_used_s = self._store.last_used_s(replica.version_id)
        if last_used_s > replica.last_used_s:
            replica = replace(replica, last_used_s=last_used_s)
        is_outdated = replica.version_id in outdated
        return replace(entry, replica=replica, root=self._root, outdated=is_outdated)

    def survey(self, wanted: Callable[[bytes], bool]) -> Iterator[list[Surveyed]]:
        """All replicas whose source path is ``wanted``, in pages, some of which may be empty."""
        for page in self._index.survey():
            yield [self._with_use(row) for row in page if wanted(row.path)]

    def forget(
        self,
        wanted: Callable[[bytes], bool],
        unused_s: float | None,
        *,
        force: bool = False,
        user: User | None = None,
        staying: Set[CopyId] = frozenset(),
    ) -> Iterator[Forgotten]:
        """Remove the replicas whose source path is ``wanted``, by the rules of ``forget_among``.

        With ``user``, one that others have, have prefetched or have pinned stays for them.
        ``staying``: directories that stay. Their large files stay with them, and are not named.
        """

        def take_away(going: Iterable[CopyId], newest_s: float) -> dict[CopyId, tuple[int, int]]:
            ids = as_version_ids(going)
            removed: list[Replica] = []
            if user is not None:
                shared = self._shared_with_others(ids, user)
                removed += self._remover.take_links_away(user, shared, newest_s, force=force)
                ids = sorted(set(ids).difference(shared))
            removed += self._remover.take_away(ids, newest_s, time.time(), force=force)
            return {replica.version_id: (1, replica.stamp.size_bytes) for replica in removed}

        def stays_with_directory(row: Surveyed) -> bool:
            holders = self._registry.holds.holders_of([VersionId(row.version_id)])
            return row.version_id in staying or any(it.directory_id in staying for it in holders)

        pages = (list(filterfalse(stays_with_directory, page)) for page in self.survey(wanted))
        if user is not None:
            pages = (self._charged_to(user, page) for page in pages)
        return forget_among(self._registry, pages, take_away, unused_s, force=force, user=user)

    def _charged_to(self, user: User, page: list[Surveyed]) -> list[Surveyed]:
        """The rows of a page that the user is charged for, or has prefetched too."""
        users = self._index.users_of(as_version_ids(row.version_id for row in page))
        return [row for row in page if user.name in users.get(VersionId(row.version_id), ())]

    def _shared_with_others(self, version_ids: Sequence[VersionId], user: User) -> list[VersionId]:
        """The replicas among these that another user has or has pinned, or may be holding."""
        users = self._index.users_of(version_ids)
        return [
            entry.replica.version_id
            for key, entry in self._index.entries_of(version_ids).items()
            if set(users.get(entry.replica.version_id, ())) - {user.name}
            or set(entry.pinned_by) - {user.uid}
            or self._store.uses.held(key)
        ]

    def pinned_for_others(
        self, wanted: Callable[[bytes], bool], newest_s: float, user: User
    ) -> list[VersionId]:
        """The ``wanted`` replicas, last used by ``newest_s``, that a user has only pinned."""
        ids = [key for key, uid in self._index.pins_from(user.uid) if uid == user.uid]
        charged = self._index.charged(ids)
        return [
            key
            for key, replica in self._index.find_all(ids).items()
            if wanted(replica.path) and user.name not in charged.get(key, ())
            if max(replica.last_used_s, self._store.last_used_s(key)) <= newest_s
        ]

    def _with_use(self, found: Surveyed) -> Surveyed:
        used_s = max(self._store.last_used_s(VersionId(found.version_id)), found.last_used_s)
        return replace(found, last_used_s=used_s)

    def removal(self, version_id: VersionId, user: User | None, even_pinned: bool) -> Removal:
        """What ``remove`` would do."""
        links = self._index.links(version_id)
        if user is not None and user not in links:
            if links or user.name not in self._index.charged([version_id]).get(version_id, ()):
                return Removal.ABSENT
            # There is no link, but the user is charged for the file and so counts as having one.
            links = [user]
        if self._index.find(version_id) is None:
            return Removal.ABSENT
        pinned_by = self._index.pinned_by(version_id)
        if not even_pinned and (pinned_by if user is None else user.uid in pinned_by):
            return Removal.PINNED
        is_last_user = user is None or (links == [user] and set(pinned_by) <= {user.uid})
        return Removal.GONE if is_last_user else Removal.UNLINKED

    def remove(
        self, version_id: VersionId, user: User | None = None, even_pinned: bool = False
    ) -> Removal:
        """Remove a replica with its pins and claims for one user, or (None) for all.

        The file itself is deleted once no user has a link to it or a pin on it.
        """
        with self._store.lock:
            removal = self.removal(version_id, user, even_pinned)
            replica = self._index.find(version_id)
            if replica is None or removal in (Removal.ABSENT, Removal.PINNED):
                return removal
            self._index.unpin(version_id, None if user is None else user.uid)
            links = self._index.links(version_id)
            leaving = [linked.uid for linked in links if user in (None, linked)]
            self._registry.claims.release(leaving, replica.path)
            if user is None or removal is Removal.GONE:
                for linked in links:
                    self._editor.rescue_edit(replica, linked)
                self._store.drop(replica)
            else:
                self._editor.unlink(replica, user)
            return removal

    def pin(self, version_id: VersionId, uid: int) -> bool:
        """Pin a file version until the same user unpins it; returns whether it is cached."""
        self._store.uses.note_used(version_id, time.time())  # stops an eviction that has chosen it
        with self._store.lock:  # excludes a concurrent removal
            self._index.pin(version_id, uid)
            return self._index.find(version_id) is not None
