"""The output of ``swarmcache cp``. The copying is in ``copy.py``."""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial

from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.engine.client.files.source import HUB_NAME_REFUSED, is_unsupported_url
from swarmcache.engine.client.names import is_hub_name
from swarmcache.engine.terminal.meter import Meter
from swarmcache.engine.terminal.tally import Figures, name_text
from swarmcache.errors import UsageError
from swarmcache.system.console import EXIT_NOT_COPIED, BadOption, report
from swarmcache.system.service.start_up import collect_garbage_rarely
from swarmcache.writeback.copy import CopyOutcome, CopyProgress, copy_files

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from swarmcache.engine.client.daemon_client import AnyPath

# Without a progress bar, a copy that has waited this long for a slot says so on stderr.
WAIT_S = 10.0
PROGRESS_PAUSE_S = 0.05  # less than between two frames of the bar


def prepare_cp(
    paths: list[str],
    *,
    recursive: bool = False,
    update: bool = False,
    bundle: bool | None = None,
    register: bool = True,
    timeout: float | None = None,
    progress: bool = True,
    socket: AnyPath | None = None,
    config_file: AnyPath | None = None,
) -> Callable[[], int]:
    """Validate the operands, and return the function that runs the command.

    That function can raise BadOption too, but only before anything is copied.
    """
    if len(paths) < 2:
        raise BadOption("SRC... DST", "expected SRC and DST")
    *sources, destination = map(os.fsencode, paths)
    if is_hub_name(destination):
        raise BadOption("DST", HUB_NAME_REFUSED)
    copies = partial(
        copy_files,
        BaseClient(socket, config_file),
        sources,
        destination,
        bundle=bundle,
        recursive=recursive,
        update=update,
        register=register,
        timeout_s=timeout,
        progress_pause_s=PROGRESS_PAUSE_S,
    )

    def run() -> int:
        collect_garbage_rarely()
        try:
            status = run_cp(copies, progress=progress)
        except UsageError as error:
            raise BadOption("SRC... DST", error) from error

        if status and is_unsupported_url(destination):
            report("cp writes only to file systems: upload to a bucket with a tool such as rclone")
        return status

    return run


def run_cp(copies: Callable[..., Iterator[CopyOutcome]], *, progress: bool) -> int:
    """Run the copies, report errors on stderr, and return the exit code. Raises UsageError.

    ``copies`` is ``copy_files`` with every argument bound except ``on_progress``.
    """
    bar = _Bar(progress)
    failed = False
    notices: Counter[str] = Counter()
    try:
        for outcome in copies(on_progress=bar.show):
            bar.clear()
            failed |= bool(outcome.error)
            _report_outcome(outcome, notices)
    finally:
        bar.clear()
        for notice, count in notices.items():
            if count > 1:
                report(f"{count - 1} more: {notice}")
    return EXIT_NOT_COPIED if failed else 0


def _report_outcome(outcome: CopyOutcome, notices: Counter[str]) -> None:
    """Report one outcome. Each note and notice is printed once and counted in ``notices``, so that
    repeats do not bury the errors."""
    source, destination = os.fsdecode(outcome.source), os.fsdecode(outcome.destination)

    def report_once(path: str, notice: str) -> None:
        if notice not in notices:
            report(f"{path!r}: {notice}")
        notices[notice] += 1

    for note in outcome.notes:
        report_once(destination, note)
    if outcome.error:
        report(f"{source!r}: not copied to {destination!r}: {outcome.error}")
    if outcome.unsupervised:
        report_once(source, f"copied without a slot: {outcome.unsupervised}")
    if outcome.not_registered:
        report_once(source, f"copied, but not cached: {outcome.not_registered}")


class _Bar:
    """Progress on stderr."""

    def __init__(self, wanted: bool) -> None:
        self._tally, self._meter = _CopyTally(), Meter() if wanted else None
        self._started_s = time.monotonic()
        self._reported = False

    def show(self, progress: CopyProgress) -> None:
        if self._meter is None or not self._meter.has_bar:
            self._report_wait(progress)
        if self._meter is not None:
            self._meter.show(self._tally.add(progress))

    def _report_wait(self, progress: CopyProgress) -> None:
        """Report a long wait for a slot, once."""
        late = time.monotonic() >= self._started_s + WAIT_S
        if progress.waiting_for and late and not self._reported:
            self._reported = True
            source = os.fsdecode(progress.source)
            report(f"{source!r}: waiting, because all slots of {progress.waiting_for} are in use")

    def clear(self) -> None:
        if self._meter is not None:
            self._meter.clear()


class _CopyTally:
    """The files of a ``cp``."""

    def __init__(self) -> None:
        self._files: dict[tuple[int, bytes], tuple[int, int]] = {}  # size, and bytes done
        self._size_bytes = self._done_bytes = 0

    def add(self, progress: CopyProgress) -> Figures:
        """Take the latest progress of one file, and return the figures of the whole command."""
        key = (progress.index, progress.source)
        size_bytes, done_bytes = self._files.get(key, (0, 0))
        self._files[key] = (progress.size_bytes, progress.done_bytes)
        self._size_bytes += progress.size_bytes - size_bytes
        self._done_bytes += progress.done_bytes - done_bytes
        waiting = f"waiting for a slot of {progress.waiting_for}" if progress.waiting_for else ""
        return Figures(
            name_text(os.fsdecode(progress.source), len(self._files)),
            self._done_bytes,
            self._size_bytes,
            waiting or "to the file server",
        )
