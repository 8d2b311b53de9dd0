"""Progress bars for ``get``, ``cp`` and ``prefetch``. Import this lazily: rich is slow to load."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from operator import neg
from typing import TYPE_CHECKING, NamedTuple

from rich.console import Console
from rich.progress import (
    BarColumn,
    DownloadColumn,
    Task,
    TextColumn,
    TimeRemainingColumn,
    TransferSpeedColumn,
)
from rich.progress import Progress as RichProgress
from rich.table import Table
from rich.text import Text

from swarmcache.client.daemon_client import Progress
from swarmcache.units import rounded_size

if TYPE_CHECKING:
    from swarmcache.client.cp.copy import CopyProgress

NAME_COLUMNS_MAX = 28


class _ByteCounts(NamedTuple):
    """The size of one or several files, and the received bytes by origin."""

    size_bytes: int
    recovered_bytes: int
    from_peers_bytes: int
    from_file_server_bytes: int


_ZERO = _ByteCounts(0, 0, 0, 0)


class ProgressDisplay:
    """One bar for all files and directories of a ``get``, on stderr."""

    def __init__(self, console: Console | None = None) -> None:
        self._files: dict[int, _ByteCounts] = {}  # the latest counts, by file index
        self._all = _ZERO
        self._entries: dict[int, tuple[int, int]] = {}  # (files done, files) of directories
        self._bar = TransferDisplay(console)
        self.clear = self._bar.clear

    def show(self, progress: Progress) -> None:
        if (unpacked_bytes := getattr(progress, "unpacked_bytes", None)) is not None:
            more = f"unpacking: {getattr(progress, 'done_files', 0):,} files"
            self._bar.show(_name_text(progress.asked, 1), unpacked_bytes, progress.size_bytes, more)
            return
        if hasattr(progress, "files"):
            self._entries[progress.index] = (getattr(progress, "done_files", 0), progress.files)
        previous = self._files.get(progress.index, _ZERO)
        latest = self._files[progress.index] = _byte_counts(progress)
        # Update incrementally: summing 100,000 files on every update would be quadratic.
        self._all = _ByteCounts(*map(sum, zip(self._all, latest, map(neg, previous), strict=True)))
        self._bar.show(
            _name_text(progress.asked, len(self._files), "paths" if self._entries else "files"),
            sum(self._all[1:]),
            self._all.size_bytes or None,  # unknown during the scan of a directory
            self._files_text() + _sources_text(self._all, progress),
        )

    def _files_text(self) -> str:
        done = sum(done for done, _ in self._entries.values())
        total = sum(total for _, total in self._entries.values())
        return f"{done:,} of {total:,} files, " if total else ""


class CopyDisplay:
    """One bar for all files of a ``cp``, on stderr."""

    def __init__(self) -> None:
        self._files: dict[int, tuple[int, int]] = {}  # (size, bytes done) by file index
        self._bar = TransferDisplay()
        self.clear = self._bar.clear

    def show(self, progress: CopyProgress) -> None:
        self._files[progress.index] = (progress.size_bytes, progress.done_bytes)
        waiting = f"waiting for a slot of {progress.waiting_for}" if progress.waiting_for else ""
        self._bar.show(
            _name_text(os.fsdecode(progress.source), len(self._files)),
            sum(done_bytes for _, done_bytes in self._files.values()),
            sum(size_bytes for size_bytes, _ in self._files.values()),
            waiting or "to the file server",
        )


class TransferDisplay(RichProgress):
    """A bar on stderr with bytes, rate and remaining time, and a line of details below it.

    If the terminal disappears, the bar disables itself and the transfer continues.
    """

    def __init__(self, console: Console | None = None) -> None:
        super().__init__(
            TextColumn("{task.description}", markup=False),
            BarColumn(bar_width=None),
            DownloadColumn(binary_units=True),
            TransferSpeedColumn(),
            TimeRemainingColumn(),
            console=console or Console(stderr=True),
            transient=True,
            expand=True,
            redirect_stdout=False,  # stdout is reserved for paths
            redirect_stderr=False,
        )
        self._task = self.add_task("", total=None, more="")

    def show(self, what: str, done_bytes: int, total_bytes: int | None, more: str = "") -> None:
        if self.finished and done_bytes < (total_bytes or 0):  # a further file, or the next phase
            self.reset(self._task, more=more)
        self.update(
            self._task, description=what, completed=done_bytes, total=total_bytes, more=more
        )
        self.start()

    def clear(self) -> None:
        """Erase the bar until the next ``show``."""
        self.stop()

    def start(self) -> None:
        with self._ignoring_lost_terminal():
            super().start()
            self.console.show_cursor()  # a command that is stuck at a file server never stops it

    def stop(self) -> None:
        with self._ignoring_lost_terminal():
            super().stop()

    @contextmanager
    def _ignoring_lost_terminal(self) -> Iterator[None]:
        try:
            yield
        except OSError:
            self.disable = True
            sys.stderr = None  # otherwise the flush at exit fails too, giving exit code 120

    def make_tasks_table(self, tasks: Iterable[Task]) -> Table:
        tasks = list(tasks)
        table = Table.grid(expand=True)
        table.add_row(super().make_tasks_table(tasks))
        for task in tasks:
            table.add_row(Text(task.fields["more"], style="dim"))
        return table


def _name_text(asked: str, count: int, noun: str = "files") -> str:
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
