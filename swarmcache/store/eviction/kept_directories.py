"""Adds up what keeps the cached directories of a disk, for the words of a refusal.

That takes a look at each directory, and an iterator may be refused file after file. So the result
is reused while the directories are the same. No decision depends on it.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Mapping, Set
from typing import NamedTuple

from swarmcache.engine.logic.claims import Job
from swarmcache.store.directories.registry import Registry
from swarmcache.store.index.cache_index import CacheIndex
from swarmcache.store.logic.reasons import Stay
from swarmcache.store.stays import Stays, Waiver
from swarmcache.system.files.in_use import FILES_MAX
from swarmcache.values.batches import batches
from swarmcache.values.ids import CopyId, as_version_ids
from swarmcache.values.usage import Use

# A result is reused for this multiple of its CPU time, since ``_state_of`` misses rare changes,
# such as the pin of a copy on another disk that links to one of these.
REUSE_FACTOR = 100


class Question(NamedTuple):
    """The arguments of ``Stays``, and the copies that were found in use.

    ``owner``: the name of the user whose directories count; empty for all.
    """

    newest_s: float
    waiver: Waiver
    in_use: Set[CopyId]
    owner: str = ""


class KeptDirectories(NamedTuple):
    """``sizes`` are to be added to those of the index. They cover the replicas in ``replicas``.

    ``pinned_bytes``: by uid, the directories that no other user has pinned.
    """

    sizes: Counter[Use]
    claimed_bytes: Counter[Job]
    pinned_bytes: Counter[int]
    replicas: Set[CopyId]


class LastLook:
    """The last result for one disk. Thread-safe."""

    def __init__(self) -> None:
        self._last: tuple[object, float, KeptDirectories] | None = None

    def at(self, disk: Registry, question: Question) -> KeptDirectories:
        """What keeps the directories. Slow after a change. Raises LocalError."""
        state = _state_of(disk, question)
        if self._last is not None:
            last_state, valid_until_s, result = self._last
            if last_state == state and time.monotonic() < valid_until_s:
                return result

        began_s = time.thread_time()
        result = _add_up(disk, question)
        valid_s = REUSE_FACTOR * (time.thread_time() - began_s)
        self._last = state, time.monotonic() + valid_s, result
        return result


def _state_of(disk: Registry, question: Question) -> object:
    """A value that changes with the result of ``_add_up``, at a hundredth of its cost."""
    copies, newest_s = disk.all(), question.newest_s
    return (
        copies,
        [it for it in copies if it.busy or it.held_files],
        [it for it in copies if it.record.pinned_by],
        [it for it in copies if it.record.used_s > newest_s],
        [it for it in copies if disk.replicas.uses.held(it.directory_id)],
        set(question.in_use),
        disk.claims.revision,
        disk.charges.usage(),
        question.waiver,
        question.owner,
    )


def _add_up(disk: Registry, question: Question) -> KeptDirectories:
    """Each byte counts once, under the highest reason among the copies that have it."""
    owned = (it for it in disk.all() if question.owner in ("", it.record.user.name))
    copies = {cached.directory_id: cached for cached in owned}
    stays = Stays(disk, question.newest_s, question.waiver).why(copies, question.in_use)
    ranks: dict[CopyId, float] = {key: stay.rank for key, stay in stays.items()}
    records = [cached.record for cached in copies.values()]
    charges = disk.charges.of(records, lambda key: ranks.get(key, math.inf))

    sizes: Counter[Use] = Counter()
    claimed_bytes: Counter[Job] = Counter()
    pinned_bytes: Counter[int] = Counter()
    of_large_files: dict[CopyId, Stay] = {}
    for (directory_id, cached), size in zip(copies.items(), charges, strict=True):
        stay, record = stays[directory_id], cached.record
        added_bytes = min(record.added_bytes, size.size_bytes)
        if stay.is_kept:
            sizes[stay.reason] += size.size_bytes - added_bytes
            sizes[Use.ADDED] += added_bytes
        whole_bytes = size.size_bytes + record.large_bytes - added_bytes
        for job in stay.claimed_by if stay.reason is Use.CLAIMED else ():
            claimed_bytes[job] += whole_bytes
        if len(stay.pinned_by) == 1:
            (uid,) = stay.pinned_by
            pinned_bytes[uid] += whole_bytes
        for version_id in list(cached.kept):
            if stay.rank >= of_large_files.get(version_id, stay).rank:
                of_large_files[version_id] = stay

    sizes.update(moved_bytes(disk.replicas.index, of_large_files, question.newest_s))
    return KeptDirectories(sizes, claimed_bytes, pinned_bytes, of_large_files.keys())


def moved_bytes(index: CacheIndex, stays: Mapping[CopyId, Stay], newest_s: float) -> Counter[Use]:
    """What changes in the sums of the index if these replicas count under these stays.

    Those that are pinned or marked have a higher reason. The others no longer count as young.
    """
    sizes: Counter[Use] = Counter()
    kept = (key for key, stay in stays.items() if stay.is_kept)
    for batch in batches(as_version_ids(kept), FILES_MAX):
        counted = index.wanted(batch, math.inf)
        for version_id, replica in index.find_all(batch).items():
            if version_id not in counted:
                sizes[stays[version_id].reason] += replica.stored_bytes
                if replica.last_used_s > newest_s:
                    sizes[Use.YOUNG] -= replica.stored_bytes
    return sizes
