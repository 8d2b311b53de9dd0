"""Sums the progress of the files of one command, for a progress bar or a log. Pure logic."""

from __future__ import annotations

import os
from operator import neg
from typing import TYPE_CHECKING, NamedTuple

from swarmcache.values.quantities import rounded_size

if TYPE_CHECKING:
    from swarmcache.engine.client.answers import Progress


NAME_COLUMNS_MAX = 28
# A node copies about this much of a large file in the time that it needs for an empty one.
FILE_WORK_BYTES = 128 << 10


class Figures(NamedTuple):
    """The progress of a whole command. ``total_bytes`` is None while it is unknown.

    ``done_files`` and ``total_files`` count the files in directories.
    """

    what: str
    done_bytes: int
    total_bytes: int | None
    details: str = ""
    done_files: int = 0
    total_files: int = 0

    @property
    def done_work_bytes(self) -> int:
        return work_bytes(self.done_bytes, self.done_files)

    @property
    def total_work_bytes(self) -> int | None:
        return None if self.total_bytes is None else work_bytes(self.total_bytes, self.total_files)


class _ByteCounts(NamedTuple):
    """The size of one or several files, and the received bytes by origin."""

    size_bytes: int
    recovered_bytes: int
    from_peers_bytes: int
    from_file_server_bytes: int


_ZERO = _ByteCounts(0, 0, 0, 0)


class GetTally:
    """The files and directories of a ``get`` or ``env``."""

    def __init__(self) -> None:
        # By index and name, because the parts of an environment have the same index.
        self._files: dict[tuple[int, str], _ByteCounts] = {}
        self._entries: dict[tuple[int, str], tuple[int, int]] = {}  # files done, and all files
        self._all = _ZERO

    def add(self, progress: Progress) -> Figures:
        """Take the latest progress of one path, and return the figures of the whole command.

        Only an archive's progress has ``unpacked_bytes``, and a directory's has ``files``.
        """
        if (unpacked_bytes := getattr(progress, "unpacked_bytes", None)) is not None:
            details = f"unpacking: {getattr(progress, 'done_files', 0):,} files"
            name = name_text(progress.asked, 1)
            return Figures(name, unpacked_bytes, progress.size_bytes, details)

        key = (progress.index, progress.asked)
        if hasattr(progress, "files"):
            self._entries[key] = (getattr(progress, "done_files", 0), progress.files)
        previous = self._files.get(key, _ZERO)
        latest = self._files[key] = _byte_counts(progress)
        # Update incrementally: summing 100,000 files on every update would be quadratic.
        self._all = _ByteCounts(*map(sum, zip(self._all, latest, map(neg, previous), strict=True)))

        done_files = sum(done for done, _ in self._entries.values())
        total_files = sum(total for _, total in self._entries.values())
        files_text = f"{done_files:,} of {total_files:,} files, " if total_files else ""
        return Figures(
            name_text(progress.asked, len(self._files), "paths" if self._entries else "files"),
            sum(self._all[1:]),  # the bytes from all origins
            self._all.size_bytes or None,  # unknown during the scan of a directory
            files_text + _sources_text(self._all, progress),
            done_files,
            total_files,
        )


def name_text(asked: str, count: int, noun: str = "files") -> str:
    """The label of the progress: a short name for one path, or the number of several."""
    if count > 1:
        return f"{count} {noun}"
    name = os.path.basename(asked.rstrip("/")).encode(errors="replace").decode()
    name = "".join(character if character.isprintable() else "?" for character in name)
    return name if len(name) <= NAME_COLUMNS_MAX else name[: NAME_COLUMNS_MAX - 1] + "…"


def _byte_counts(progress: Progress) -> _ByteCounts:
    return _ByteCounts(
        progress.size_bytes,
        progress.recovered_bytes,
        progress.from_peers_bytes,
        progress.from_file_server_bytes,
    )


def _sources_text(counts: _ByteCounts, latest: Progress) -> str:
    parts = [
        f"{rounded_size(counts.from_peers_bytes)} from {latest.peers} peers",
        f"{rounded_size(counts.from_file_server_bytes)} from the file server",
    ]
    if counts.recovered_bytes:
        origin = "already cached" if hasattr(latest, "files") else "from an earlier attempt"
        parts.append(f"{rounded_size(counts.recovered_bytes)} {origin}")
    if latest.waiting_for:
        parts.append(f"waiting for {latest.waiting_for}")
    return ", ".join(parts)


def work_bytes(size_bytes: int, files: int) -> int:
    """The work of copying this many files, with this many bytes in all.

    Bytes alone mislead while small files come first, and files alone while large ones do. So
    progress is measured as *work*: the bytes, plus a fixed amount for each file.
    """
    return size_bytes + files * FILE_WORK_BYTES


def time_left_s(recent_bytes: int, elapsed_s: float, left_bytes: int) -> float | None:
    """How long the work that is left takes at the recent pace. None if it is stalled or done."""
    if recent_bytes < max(1.0, elapsed_s) or left_bytes <= 0:
        return None
    return left_bytes * elapsed_s / recent_bytes
