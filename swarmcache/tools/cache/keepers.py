"""Says for a line of ``ls`` why a copy stays and who keeps it, as far as its reader may know."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from msgspec import structs

from swarmcache.engine.daemon.local.ipc import is_admin
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.logic.claims import Job
from swarmcache.engine.logic.pin_owners import OWNER_MIN
from swarmcache.engine.wire.local import Keeper
from swarmcache.store.logic.reasons import Stay
from swarmcache.system import procfs
from swarmcache.values.path_expansion import user_name
from swarmcache.values.usage import Use

KEEPERS_MAX = 8  # so that a line stays short beside an array of 400 jobs


def with_directories(stay: Stay, directories: Iterable[Stay]) -> Stay:
    """Why a large file stays: for its own reasons, and for those of its directories."""
    for other in directories:
        stay = Stay(
            stay.reasons | other.reasons,
            stay.pinned_by | other.pinned_by,
            stay.held_by | other.held_by,
            stay.claimed_by | other.claimed_by,
        )
    return stay


def reason_of(stay: Stay) -> Use:
    """Being a part of a directory is no reason: the file goes with that."""
    return stay.reason if stay.reasons else Use.IDLE


def keepers_of(
    stay: Stay, pid: int | None, reader: User, witnesses: Mapping[Job, int]
) -> list[Keeper]:
    """The jobs that claim or hold a copy, and a process that uses it. Blocks.

    A claim lasts while its job has any process, even one that has outlived the job's script. So
    such a job is named with one of its processes, from ``witnesses``.

    For anyone but an admin, one nameless entry stands for all of other users, and for their pins.
    """
    keepers = [
        (job.uid, _of_job(job, witnesses.get(job, 0) if job in stay.claimed_by else 0))
        for job in sorted(stay.claimed_by | stay.held_by)
    ]
    if pid and (uid := procfs.owner_of(pid)) is not None:
        keepers.append((uid, Keeper("process", str(pid))))

    shown = [(uid, each) for uid, each in keepers if is_admin(reader) or uid == reader.uid]
    named = [structs.replace(each, user=user_name(uid)) for uid, each in shown[:KEEPERS_MAX]]
    has_others_pin = any(reader.uid != uid < OWNER_MIN for uid in stay.pinned_by)
    is_hiding = len(shown) < len(keepers) or (has_others_pin and not is_admin(reader))
    return [*named, Keeper("another user")] if is_hiding else named


def _of_job(job: Job, pid: int) -> Keeper:
    if job.scheduler_id:
        return Keeper("job", job.scheduler_id, pid=pid)
    return Keeper("session", str(job.session), pid=pid)
