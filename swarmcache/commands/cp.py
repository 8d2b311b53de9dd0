"""The options and output of ``swarmcache cp``. The copying is in ``client/cp/``."""

from __future__ import annotations

import os
import sys
import time
from collections import Counter
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer

from swarmcache.client.daemon_client import Client
from swarmcache.commands import report
from swarmcache.commands.options import (
    BundleOption,
    ConfigOption,
    ProgressOption,
    SocketOption,
    timeout_option,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from swarmcache.client.cp.copy import CopyOutcome, CopyProgress
    from swarmcache.commands.progress import CopyDisplay

EXIT_NOT_COPIED = 4
# Without a progress bar, a copy that has waited this long for a slot says so on stderr.
WAIT_S = 10.0

app = typer.Typer()


@app.command()
def cp(
    paths: Annotated[list[str], typer.Argument(metavar="SRC... DST", show_default=False)],
    recursive: Annotated[
        bool, typer.Option("--recursive", "-r", help="Copy directories recursively.")
    ] = False,
    bundle: BundleOption = None,
    register: Annotated[
        bool,
        typer.Option("--register/--no-register", help="Also cache the copied file on this node."),
    ] = True,
    timeout: Annotated[
        float | None,
        timeout_option("Time limit for all SRCs together. Unfinished copies are cancelled."),
    ] = None,
    progress: ProgressOption = True,
    socket: SocketOption = None,
    config_file: ConfigOption = None,
) -> None:
    """Copy files to a file server, within its slot limit.

    DST is a file, or a directory that receives each SRC under its own name. For a bundle, the files
    that it lists are copied. With -r, SRC may be a directory; symbolic links in it stay links.

    Each file is copied atomically: it is written to a temporary file next to DST, synced, checked
    and renamed into place, with the mode and modification time of SRC. It is also cached on this
    node without a second transfer. If the daemon or tracker is unavailable, the file is still
    copied, with a notice.

    With -r, nothing appears until all data is on the server. A new directory then appears whole,
    and the files in existing directories follow, oldest first.

    Exit code 0: all files were copied. 2: usage error. 4: a file was not copied; it is named on
    stderr and its DST is unchanged. The others were copied, unless -r withheld them.
    """
    if len(paths) < 2:
        raise typer.BadParameter("expected SRC and DST", param_hint="SRC... DST")
    from swarmcache.client.cp.copy import copy_files
    from swarmcache.errors import UsageError

    *sources, destination = map(os.fsencode, paths)
    copies = partial(
        copy_files,
        Client(socket, config_file),
        sources,
        destination,
        bundle=bundle,
        recursive=recursive,
        register=register,
        timeout_s=timeout,
    )
    try:
        code = run_cp(copies, progress=progress)
    except UsageError as error:
        raise typer.BadParameter(str(error), param_hint="SRC... DST") from error
    raise typer.Exit(code)


def run_cp(copies: Callable[..., Iterator[CopyOutcome]], *, progress: bool) -> int:
    """Run the copies, report errors on stderr, and return the exit code. Raises UsageError.

    ``copies`` is ``copy_files`` with every argument bound except ``on_progress``.
    """
    bar = _Bar(progress and sys.stderr is not None and sys.stderr.isatty())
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
    """A progress bar that imports rich only when it is first shown."""

    def __init__(self, wanted: bool) -> None:
        self._wanted = wanted
        self._display: CopyDisplay | None = None
        self._started_s = time.monotonic()
        self._reported = False

    def show(self, progress: CopyProgress) -> None:
        if not self._wanted:
            self._report_wait(progress)
            return
        if self._display is None:
            from swarmcache.commands.progress import CopyDisplay

            self._display = CopyDisplay()
        self._display.show(progress)

    def _report_wait(self, progress: CopyProgress) -> None:
        """Report a long wait for a slot, once."""
        late = time.monotonic() >= self._started_s + WAIT_S
        if progress.waiting_for and late and not self._reported:
            self._reported = True
            source = os.fsdecode(progress.source)
            report(f"{source!r}: waiting, because all slots of {progress.waiting_for} are in use")

    def clear(self) -> None:
        if self._display is not None:
            self._display.clear()
