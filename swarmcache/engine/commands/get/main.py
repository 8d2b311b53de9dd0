"""The implementation of ``swarmcache get``. ``fast_parser`` and ``command`` parse for it.

Every cache hit imports this module, so keep its imports light (see
``client/local_socket.py``).
"""

from __future__ import annotations

import os
import sys

from swarmcache.engine.client.answers import Answer
from swarmcache.engine.client.local_socket import Connections
from swarmcache.engine.client.request import Request
from swarmcache.engine.client.route import get_answers
from swarmcache.errors import NotCached, SourceUnreadable
from swarmcache.system.console import (
    EXIT_FAILED,
    EXIT_NOT_CACHED,
    BadOption,
    abandon_stdout,
    report,
)

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from swarmcache.engine.client.answers import OnProgress, Progress
    from swarmcache.engine.client.daemon_client import AnyPath
    from swarmcache.engine.client.directory_options import DirectoryOptions
    from swarmcache.engine.terminal.meter import Meter
    from swarmcache.engine.terminal.tally import GetTally


def prepare_get(
    files: list[str],
    *,
    strict: bool = False,
    timeout: float | None = None,
    progress: bool = True,
    nul: bool = False,
    bundle: bool | None = None,
    all_or_nothing: bool = False,
    max_stale: str | None = None,
    writable: list[str] | None = None,
    extract: bool = False,
    extract_limit: str | None = None,
    socket: AnyPath | None = None,
    config_file: AnyPath | None = None,
) -> Callable[[], int]:
    """Validate the options and return the function that runs the command. Raises BadOption."""
    if all_or_nothing and timeout is not None:
        raise BadOption(
            "--timeout with --all-or-nothing",
            "downloads continue after a timeout, so a bundle could end up partly cached",
        )
    if extract_limit is not None and not extract:
        raise BadOption("--extract-limit", "needs --extract")
    if extract and (bundle or all_or_nothing or max_stale is not None):
        raise BadOption("--extract", "is not for bundles or directories")

    paths, options = list(map(os.fsencode, files)), directory_options(max_stale, writable)
    limit_bytes = extract_limit_bytes(extract_limit)
    connections = Connections(*(os.fsencode(it) if it else None for it in (socket, config_file)))

    def answers(on_progress: OnProgress) -> Iterator[Answer]:
        request = Request(connections, paths, timeout, on_progress)
        request = request.replace(options=options, bundle=bundle, all_or_nothing=all_or_nothing)
        return _extracted(request, limit_bytes) if extract else get_answers(request)

    end = b"\0" if nul else b"\n"
    return lambda: print_answers(answers, strict=strict, progress=progress, end=end)


def directory_options(max_stale: str | None, writable: list[str] | None) -> DirectoryOptions | None:
    """Validate the options for directories. Raises BadOption."""
    if max_stale is None and not writable:
        return None
    from swarmcache.engine.client.directory_options import DirectoryOptions
    from swarmcache.values.quantities import parse_duration

    try:
        max_stale_s = None if max_stale is None else parse_duration(max_stale)
    except ValueError as error:
        raise BadOption("--max-stale", f"expected {error}") from error
    try:
        return DirectoryOptions(max_stale_s, writable or ())
    except ValueError as error:
        raise BadOption("--writable", error) from error


def extract_limit_bytes(text: str | None) -> int | None:
    """Parse the value of ``--extract-limit``, if given. Raises BadOption."""
    if text is None:
        return None
    from swarmcache.values.quantities import parse_size

    try:
        return parse_size(text)
    except ValueError as error:
        raise BadOption("--extract-limit", f"expected {error}") from error


def print_answers(
    answers: Callable[[OnProgress], Iterable[Answer]],
    *,
    strict: bool,
    progress: bool,
    end: bytes = b"\n",
) -> int:
    """Call ``answers`` with the callback of a progress bar, print them and return the exit code."""
    bar = _Bar(progress)
    unusable = not_cached = False
    reported: set[str] = set()
    read = []  # from a file server, by this node
    try:
        for answer in answers(bar.on_progress):
            bar.clear()
            unusable |= not answer.usable
            not_cached |= not answer.cached
            for warning in answer.complaints():
                if warning not in reported:
                    reported.add(warning)
                    report(warning)
            if answer.from_file_server_bytes:
                read.append(answer)
            _print_answer(answer, end)
    except BrokenPipeError:
        abandon_stdout()
        return EXIT_FAILED
    except OSError as error:
        report(f"cannot write the paths: {error.strerror}")
        abandon_stdout()
        return EXIT_FAILED
    finally:
        bar.clear()

    if read:
        _warn_of_bucket_mount(read)
    if unusable:
        return EXIT_FAILED
    return EXIT_NOT_CACHED if strict and not_cached else 0


def _warn_of_bucket_mount(answers: list[Answer]) -> None:
    """Warn once, unless the daemon of ``run`` does that for all commands of the job."""
    from swarmcache.engine.client.bucket_mount_check import BucketMountCheck
    from swarmcache.values.locations import is_swarm_socket

    if is_swarm_socket(os.environ.get("SWARMCACHE_SOCKET", ""), os.geteuid()):
        return
    for warning in filter(None, map(BucketMountCheck().warning, answers)):
        report(f"warning: {warning}")


def _extracted(request: Request, limit_bytes: int | None) -> Iterator[Answer]:
    """Unpack each archive and yield its answer. A failure gives an answer that is not usable."""
    from swarmcache.inputs.archives.get import extract_archive
    from swarmcache.inputs.archives.variants import SHARED, Writable

    writable = request.options.writable if request.options else []
    holds = None  # keeps each extraction while the later archives are unpacked
    if len(request.paths) > 1:
        from swarmcache.engine.client.holds import Holds

        holds = Holds(request.connections)

    try:
        for number, asked in enumerate(request.paths, 1):
            variant = Writable(writable) if writable else SHARED
            try:
                answer = extract_archive(request.replace(paths=[asked]), limit_bytes, variant)
            except (NotCached, SourceUnreadable) as error:
                answer = Answer(asked, asked, usable=False, reason=str(error))
            if holds is not None and answer.cached and number < len(request.paths):
                holds.take_directory(answer, request.left_s())
            yield answer
    finally:
        if holds is not None:
            holds.close()


def _print_answer(answer: Answer, end: bytes) -> None:
    if not answer.usable:
        return
    if sys.stdout is None:
        raise OSError(0, "stdout is closed")
    sys.stdout.buffer.write(os.fsencode(answer.path) + end)
    sys.stdout.buffer.flush()


class _Bar:
    """Progress on stderr. Its modules are imported at the first update, which a hit never has.

    ``on_progress`` is None if it is disabled, so that the client need not decode progress.
    """

    def __init__(self, wanted: bool) -> None:
        self.on_progress = self._show if wanted else None
        self._shown: tuple[GetTally, Meter] | None = None

    def _show(self, progress: Progress) -> None:
        if self._shown is None:
            from swarmcache.engine.terminal.meter import Meter
            from swarmcache.engine.terminal.tally import GetTally

            self._shown = GetTally(), Meter()
        tally, meter = self._shown
        meter.show(tally.add(progress))

    def clear(self) -> None:
        """Erase the bar before other output. The next update redraws it."""
        if self._shown is not None:
            self._shown[1].clear()
