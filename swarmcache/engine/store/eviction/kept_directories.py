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

from swarmcache.directories.store.registry import Registry
from swarmcache.directories.store.stays import USES, Reason, Stays, Waiver
from swarmcache.engine.logic.claims import Job
from swarmcache.values.ids import CopyId
from swarmcache.values.usage import Use

# A result is reused for this multiple of its CPU time, since ``_state_of`` misses rare changes,
# such as the pin of a copy on another disk that links to one of these.
REUSE_FACTOR = 100


class Question(NamedTuple):
    """The arguments of ``Stays``, the copies that were found in use, and the job that asks."""

    newest_s: float
    waiver: Waiver
    in_use: Set[CopyId]
    job: Job | None


class KeptDirectories(NamedTuple):
    """``sizes`` are without large files, which have their ``replica_reasons``.

    ``own_claimed_bytes``: what the asking job claims, with large files.
    """

    sizes: Counter[Use]
    own_claimed_bytes: int
    replica_reasons: Mapping[CopyId, Reason]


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
        set(filter(disk.table.by_id.__contains__, [*disk.replicas.hooks.holders])),
        set(filter(disk.table.by_id.__contains__, question.in_use)),
        disk.claims.revision,
        disk.charges.usage(),
        question.waiver,
        question.job,
    )


def _add_up(disk: Registry, question: Question) -> KeptDirectories:
    """Each byte counts once, under the highest reason among the copies that have it."""
    copies = {cached.directory_id: cached for cached in disk.all()}
    stays = Stays(disk, question.newest_s, question.waiver).why(copies, question.in_use)
    ranks: dict[CopyId, float] = {key: stay.reason for key, stay in stays.items()}
    records = [cached.record for cached in copies.values()]
    charges = disk.charges.of(records, lambda key: ranks.get(key, math.inf))

    sizes: Counter[Use] = Counter()
    own_claimed_bytes = 0
    reasons: dict[CopyId, Reason] = {}
    for (directory_id, cached), size in zip(copies.items(), charges, strict=True):
        stay, record = stays[directory_id], cached.record
        reason, added_bytes = stay.reason, min(record.added_bytes, size.size_bytes)
        if reason:
            sizes[USES[reason]] += size.size_bytes - added_bytes
            sizes[Use.ADDED] += added_bytes
        if reason is Reason.CLAIMED and question.job in stay.claimed_by:
            own_claimed_bytes += size.size_bytes + record.large_bytes - added_bytes
        for version_id in list(cached.kept):
            reasons[version_id] = max(reason, reasons.get(version_id, reason))
    return KeptDirectories(sizes, own_claimed_bytes, reasons)
