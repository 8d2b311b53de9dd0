"""Decides who has made an entry in a user's cache directory: swarmcache or a job.

Example: a request has cached ``x``, and a job replaces it with a result. If a second request then
updates the directory, it must save that file, whereas it would simply overwrite its own.

Jobs write beside and over their copies, and may give a file any mode, mtime or further name. So
none of these shows whose it is. An entry is swarmcache's only if a record describes it: the index
row of a replica, or an entry of a snapshot. In doubt it is the job's.

An edit that keeps a file's size, mtime and any recorded inode shows only in its content. Callers
that have the content at hand compare it.

During an update, the earlier snapshots of the copy count too. They are kept only in memory, so
after a crash an outdated file may be taken for the job's. That costs a needless saved file.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum
from typing import NamedTuple

from swarmcache.values.locations import LINK_MTIME_NS

# Some file systems clamp timestamps outside this range.
_PORTABLE_TIMES_NS = range(2**31 * 10**9)


class Provenance(Enum):
    """What an entry is."""

    COPY = "a file that swarmcache has written, and that is unchanged"
    LINK = "a symbolic link that swarmcache has made"
    JOB = "anything else"


class EntryState(NamedTuple):
    """A regular file or symbolic link, as it is on the disk or as a record describes it.

    ``link_text`` is empty for a file. ``inode`` is 0 if it is not recorded. A record without a
    size describes only a link. ``predates_boot``: it has not changed since the machine started.
    """

    size_bytes: int | None = None
    mtime_ns: int = LINK_MTIME_NS
    inode: int = 0
    link_text: bytes = b""
    predates_boot: bool = False


def provenance_of(
    found: EntryState, recorded: Iterable[EntryState], *, is_protected: bool
) -> Provenance:
    """Compare an entry with the records of its path.

    ``is_protected``: it belongs to a daemon under another account, whose records are not at hand.
    """
    if found.link_text:
        # No record lists the links of requests for single files. They have a reserved mtime.
        is_ours = is_protected or found.mtime_ns == LINK_MTIME_NS
        is_ours = is_ours or any(_is_same_link(found, record) for record in recorded)
        return Provenance.LINK if is_ours else Provenance.JOB

    is_ours = is_protected or any(_is_same_file(found, record) for record in recorded)
    return Provenance.COPY if is_ours else Provenance.JOB


def _is_same_link(found: EntryState, record: EntryState) -> bool:
    """The link that stands for a large file has that file's mtime, wherever it leads."""
    if record.link_text:
        return found.link_text == record.link_text
    return is_stored_time(found.mtime_ns, record.mtime_ns)


def _is_same_file(found: EntryState, record: EntryState) -> bool:
    if record.link_text or record.inode not in (0, found.inode):
        return False
    if found.size_bytes is None or record.size_bytes is None:
        return False

    # A crash leaves a file that was not synced short or empty, with the mtime that it was given.
    is_cut = found.predates_boot and found.size_bytes < record.size_bytes
    has_size = is_cut or found.size_bytes == record.size_bytes
    return has_size and has_mtime(found.mtime_ns, record.mtime_ns)


def is_stored_time(stored_ns: int, mtime_ns: int) -> bool:
    """Whether a stored time equals an mtime, allowing for disks that store whole seconds."""
    return stored_ns in (mtime_ns, mtime_ns - mtime_ns % 10**9)


def has_mtime(stored_ns: int, mtime_ns: int) -> bool:
    """``is_stored_time``, which also allows for disks that cannot store the mtime at all."""
    return is_stored_time(stored_ns, mtime_ns) or mtime_ns not in _PORTABLE_TIMES_NS
