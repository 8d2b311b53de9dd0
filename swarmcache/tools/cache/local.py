"""Commands for this node's cache: ``ls``, ``rm``, ``pin``, ``unpin`` and ``verify``."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from enum import StrEnum
from itertools import chain
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from swarmcache.engine.client.cache_client import ask
from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.engine.client.names import is_hub_name
from swarmcache.engine.commands.options import ConfigOption, JsonOption, SocketOption, real_paths
from swarmcache.engine.terminal.layout import GAP, Screen, shortened
from swarmcache.engine.terminal.output import (
    ExitStatus,
    JsonArray,
    add_exact_path,
    duration_text,
    printing,
    readable_path,
    shown_path,
)
from swarmcache.engine.wire import json_output
from swarmcache.engine.wire.local import (
    AboutCache,
    AboutFile,
    FileListed,
    FileOutcome,
    Keeper,
    Ls,
    Pin,
    Rm,
    Unpin,
    Verify,
)
from swarmcache.errors import DaemonUnavailable, LocalError, ReasonCode
from swarmcache.system.console import EXIT_FAILED, report
from swarmcache.tools.cache import killed_beside_caches
from swarmcache.tools.kept_cache import client_of_cache
from swarmcache.values.escapes import escape_controls
from swarmcache.values.units import rounded_size
from swarmcache.values.usage import Use

# The sort order "none" has no key: files are printed as they arrive.
SORT_KEYS: dict[str, Callable[[FileListed], tuple[float, bytes]]] = {
    "used": lambda file: (file.idle_s, file.path),
    "age": lambda file: (file.age_s, file.path),
    "size": lambda file: (-file.size_bytes, file.path),
    "path": lambda file: (0, file.path),
}
PATH_HELP = (
    "The path of a source or of its local copy. A directory, even a deleted one, selects all cached"
    " files below it. An archive also selects what was unpacked from it."
)
_PATH_EXPECTED = "expected a path, not an hf:// name: give the one that 'swarmcache ls -d' shows"

# "cached by" is shown only if the daemon names the users.
FORMATS = {
    "size": ">10",
    "age": ">5",
    "used": ">5",
    "replicas": ">8",
    "state": "<10",
    "pinned by": "<10",
    "cached by": "<10",
    "kept by": "<28",
}
TERMINAL_FORMATS = FORMATS | {"age": ">4", "used": ">4", "state": "<12"}
HIDDEN_FIRST = ("cached by", "pinned by", "kept by", "replicas", "age")
PATH_MIN_COLUMNS = 48


app = typer.Typer()


class SortBy(StrEnum):
    """The sort orders of ``ls``."""

    used = "used"
    age = "age"
    size = "size"
    path = "path"
    none = "none"


Paths = Annotated[list[str], typer.Argument(metavar="PATH...", show_default=False, help=PATH_HELP)]
OptionalPaths = Annotated[
    list[str] | None, typer.Argument(metavar="PATH...", show_default=False, help=PATH_HELP)
]


@app.command()
def ls(
    paths: OptionalPaths = None,
    sort: Annotated[
        SortBy,
        typer.Option(
            help='The order of the lines: "used" (most recently used first), "age" (newest'
            ' first), "size" (largest first), "path", or "none" (unsorted, printed as they'
            " arrive)."
        ),
    ] = SortBy.used,
    reverse: Annotated[bool, typer.Option("--reverse", "-r", help="Reverse the order.")] = False,
    directories: Annotated[
        bool, typer.Option("--directories", "-d", help="Show a cached directory as one line.")
    ] = False,
    as_json: JsonOption = False,
    socket: SocketOption = None,
    config_file: ConfigOption = None,
) -> None:
    """List this node's cached files, or those at or below PATH.

    The column "age" is the time since the file was cached, and "used" the time since its last use.
    "replicas" counts the other nodes that hold it ("-" if the tracker is unreachable). An
    "unverified" copy is hashed again before its next use.

    Otherwise "state" says why a copy is not evicted: it is "pinned", "claimed" by a running
    job, "held" by a program, "in use" by a process, or "young" if it was used within cache.min_age.
    The first that applies is shown. An "idle" one may be evicted. "kept by" names the job or
    session with a process that keeps its claim alive, or a process that uses the copy. Unless you
    are root, those of other users are shown as "another user".

    Root sees all files and, under "cached by", the users who asked for them. Other users see only
    their own. A copy is marked "outdated" once a request has found its original changed.
    It is removed when a later version is on the node, and no job, pin or other user has it.

    Where no daemon runs, it lists the cache that "run --keep-cache" has left on this node.

    Unfinished downloads take space too, such as those of a cancelled job. Each is named on stderr,
    and so is each directory with files that a killed job has written.

    On a narrow terminal, some columns are hidden and long paths are shortened. If "kept by" is
    hidden, "state" names the job or process instead. To see everything, use a pipe: swarmcache ls |
    less -S

    Exit code 1: nothing is cached at a PATH.
    """

    replies, named = _Replies(), real_paths(paths)
    killed = killed_beside_caches.notes_at(named or [b"/"])
    request = Ls(_without(named, killed), directories)
    with ExitStack() as stack:
        files: Iterable[FileListed] = list(replies.files(killed))
        try:
            if request.paths or not named:
                client = stack.enter_context(client_of_cache(socket, config_file))
                files = replies.files(_ask(client, request))
        except DaemonUnavailable as error:
            if named or socket or not killed or error.reason_code != ReasonCode.NO_DAEMON:
                raise
        if sort is not SortBy.none:
            files = sorted(files, key=SORT_KEYS[sort.value], reverse=reverse)
            stack.close()  # a pager must not keep jobs from a kept cache
        _print_files(files, as_json=as_json)
    raise typer.Exit(replies.code)


@app.command()
def rm(
    paths: Paths,
    force: Annotated[
        bool,
        typer.Option(
            "--force",
            "-f",
            help="Also remove what is pinned or mounted, or what your other jobs have.",
        ),
    ] = False,
    as_json: JsonOption = False,
    socket: SocketOption = None,
    config_file: ConfigOption = None,
) -> None:
    """Remove files from this node's cache, but not their sources.

    Removes your copy. If other users have cached the same file, all copies share its disk space,
    which is freed only with the last one. Root can name the original's path to remove all users'
    copies, or the path of one user's copy to remove only that. Processes that have the file open
    can keep reading it.

    A copy that another running job of yours has got stays for that job, with a note. The last of
    them to call rm removes it. Files that "swarmcache pin" protects are kept, and a mounted
    directory is removed only when its job ends. --force overrides all three.

    Where no daemon runs, it removes from the cache that "run --keep-cache" has left on this node.

    The files that a killed job has written are removed only if PATH is their directory, which "ls"
    names.

    A download is ended and its space is freed, unless a client still waits for it.

    Exit code 0: all files were or will be removed, or stay for another job. 1: a file was not
    cached or was kept; it is named on stderr, and the others were removed.
    """
    named = real_paths(paths)
    killed = killed_beside_caches.remove(named)
    request = Rm(_without(named, killed), force)
    with ExitStack() as stack:
        answers: Iterable[AboutFile] = killed
        if request.paths:
            client = stack.enter_context(client_of_cache(socket, config_file))
            answers = chain(killed, _ask(client, request))
        raise typer.Exit(_show_outcomes(answers, request, as_json=as_json))


def _without(paths: list[bytes], answered: list[FileOutcome]) -> list[bytes]:
    done = {outcome.path for outcome in answered}
    return [path for path in paths if path not in done]


@app.command()
def pin(
    paths: Paths,
    as_json: JsonOption = False,
    socket: SocketOption = None,
    config_file: ConfigOption = None,
) -> None:
    """Protect cached files from eviction until they are unpinned.

    Each user has their own pins. When the original changes and is cached again, the pin moves to
    the new copy.

    If you have cached a directory with "get DIR", a pin covers that whole copy. If you have cached
    its files one by one, "pin DIR" covers those that are cached now, but not later ones.

    Pinned files may take at most half of what the site list leaves of the cache. This limit does
    not apply to root or to the user who runs the daemon. You must be able to read a file's original
    to pin it, unless you are root.

    Exit code 1: a file was not cached or could not be pinned; it is named on stderr, and the others
    were pinned.
    """
    _run(Pin(real_paths(paths)), socket, config_file, as_json=as_json)


@app.command()
def unpin(
    paths: Paths,
    all_users: Annotated[
        bool, typer.Option("--all-users", help="Also remove other users' pins (root only).")
    ] = False,
    as_json: JsonOption = False,
    socket: SocketOption = None,
    config_file: ConfigOption = None,
) -> None:
    """Remove your pins. A file without a pin is not an error.

    Exit code 1: a file was not cached; it is named on stderr, and the others were unpinned.
    """
    _run(Unpin(real_paths(paths), all_users), socket, config_file, as_json=as_json)


@app.command()
def verify(
    paths: OptionalPaths = None,
    as_json: JsonOption = False,
    socket: SocketOption = None,
    config_file: ConfigOption = None,
) -> None:
    """Re-hash all cached files, or only those at or below PATH.

    Prints one line per file, ending in "ok", or in "rotten" if it is corrupt. A corrupt copy is no
    longer handed out. The daemon repairs it in the background, with chunks from other nodes, and
    this command does not wait for that. A job that has the copy open keeps reading the corrupt
    data. Files are hashed one at a time, with low I/O priority.

    Exit code 1: a file was corrupt, or nothing is cached at a PATH.
    """
    _run(Verify(real_paths(paths)), socket, config_file, as_json=as_json)


def _run(
    request: AboutCache, socket: Path | None, config_file: Path | None, *, as_json: bool
) -> None:
    """Send a request, report its failures on stderr, and exit."""
    answers = _ask(BaseClient(socket, config_file), request)
    raise typer.Exit(_show_outcomes(answers, request, as_json=as_json))


def _print_files(files: Iterable[FileListed], *, as_json: bool) -> None:
    with printing(), ExitStack() as stack:
        if as_json:
            array = stack.enter_context(JsonArray())
            for file in files:
                array.add(file_fields(file))
        else:
            screen, table = Screen(), None
            for file in files:
                if table is None:
                    table = FileTable(file, screen.width if screen.is_terminal else None)
                    print(table.heading())
                print(table.row(file))


def _show_outcomes(answers: Iterable[AboutFile], request: AboutCache, *, as_json: bool) -> int:
    replies = _Replies()
    outcomes = replies.outcomes(answers)
    try:
        with ExitStack() as stack:
            if as_json or isinstance(request, Verify):  # other requests print nothing
                stack.enter_context(printing())
            array = stack.enter_context(JsonArray()) if as_json else None
            for outcome in outcomes:
                if array is not None:
                    array.add(outcome_fields(outcome))
                elif outcome.rotten_chunks is not None:
                    result = "rotten" if outcome.rotten_chunks else "ok"
                    print(f"{shown_path(outcome.path)}: {result}", flush=True)
    except (BrokenPipeError, LocalError):
        if not isinstance(request, Verify):  # verify is only run for its output
            for _ in outcomes:  # finish the request even though stdout is broken
                pass
        raise
    return replies.code


def _ask(client: BaseClient, request: AboutCache) -> Iterator[AboutFile]:
    """The daemon's replies. It knows only paths, and would call any ``hf://`` name not cached."""
    answers = ask(client.connections, request)
    return map(_with_advice, answers)


def _with_advice(answer: AboutFile) -> AboutFile:
    if isinstance(answer, FileOutcome) and is_hub_name(answer.path):
        return msgspec.structs.replace(answer, note=_PATH_EXPECTED)
    return answer


class _Replies(ExitStatus):
    """Splits the daemon's replies into results and per-file errors."""

    def note(self, outcome: FileOutcome) -> None:
        """Report an outcome's note, and record a failure."""
        if not outcome.done:
            self.code = EXIT_FAILED
        if outcome.note:
            report(f"{os.fsdecode(outcome.path)!r}: {outcome.note}")

    def outcomes(self, answers: Iterable[AboutFile]) -> Iterator[FileOutcome]:
        """Yield the outcomes, reporting each."""
        for answer in answers:
            if isinstance(answer, FileOutcome):
                self.note(answer)
                yield answer

    def files(self, answers: Iterable[AboutFile]) -> Iterator[FileListed]:
        """Yield the cached files, reporting all other replies."""
        for answer in answers:
            if isinstance(answer, FileListed):
                yield answer
            else:
                self.note(answer)


# --- JSON ----------------------------------------------------------------------------------------


def file_fields(file: FileListed) -> json_output.CachedFile:
    """Return the JSON object for a cached file."""
    fields: json_output.CachedFile = {
        "path": readable_path(file.path),
        "version_id": file.version_id,
        "size_bytes": file.size_bytes,
        "age_s": file.age_s,
        "idle_s": file.idle_s,
        "copies": [readable_path(copy) for copy in file.copies],
        "pinned_by": file.pinned_by,
        "verified": file.verified,
        "in_use": file.in_use,
        "reason": file.reason,
        "kept_by": [
            {"kind": each.kind, "id": each.id, "user": each.user, "pid": each.pid or None}
            for each in file.kept_by
        ],
        "replicas_elsewhere": file.replicas_elsewhere,
    }
    add_exact_path(fields, file.path)
    if file.files is not None:
        fields["files"] = file.files
    if file.unpacked:
        fields["unpacked"] = True
    if file.outdated:
        fields["outdated"] = True
    if file.cached_by is not None:
        fields["cached_by"] = file.cached_by
    return fields


def outcome_fields(outcome: FileOutcome) -> json_output.Outcome:
    """Return the JSON object for an outcome."""
    fields: json_output.Outcome = {
        "path": readable_path(outcome.path),
        "done": outcome.done,
        "note": outcome.note,
        "size_bytes": outcome.size_bytes,
    }
    add_exact_path(fields, outcome.path)
    if outcome.rotten_chunks is not None:
        fields["rotten_chunks"] = outcome.rotten_chunks
    return fields


class FileTable:
    """Formats cached files singly, so that rows can be streamed. The ``first`` decides the columns.

    ``width`` is the terminal's. With None, all columns and whole paths are shown.
    """

    def __init__(self, first: FileListed, width: int | None) -> None:
        formats = FORMATS if width is None else TERMINAL_FORMATS
        self._width = width
        self._formats = {name: formats[name] for name in _cells(first)}
        for name in HIDDEN_FIRST:
            if width is not None and len(self._heading()) + PATH_MIN_COLUMNS > width:
                self._formats.pop(name, None)

    def heading(self) -> str:
        return self._heading() + "path"

    def row(self, file: FileListed) -> str:
        """The line of one file. ``-`` means no pins, or an unknown replica count."""
        cells, path, kind = _cells(file), shown_path(file.path), _kind_text(file)
        kind += " (outdated)" if file.outdated else ""
        if file.kept_by and "kept by" not in self._formats and file.verified:
            cells["state"] = _keeper_text(file.kept_by[0])
        if file.pinned_by and "pinned by" not in self._formats and file.verified:
            cells["state"] = Use.PINNED
        start = self._aligned(cells)
        if self._width is not None:
            path = shortened(path, max(self._width - len(start + kind), PATH_MIN_COLUMNS // 3))
        return start + path + kind

    def _heading(self) -> str:
        return self._aligned({name: name for name in self._formats})

    def _aligned(self, cells: dict[str, str]) -> str:
        return "".join(format(cells[name], spec) + GAP for name, spec in self._formats.items())


def _cells(file: FileListed) -> dict[str, str]:
    elsewhere, users = file.replicas_elsewhere, file.cached_by
    return {
        "size": rounded_size(file.size_bytes),
        "age": duration_text(file.age_s),
        "used": duration_text(file.idle_s),
        "replicas": "-" if elsewhere is None else str(elsewhere),
        "state": _state_text(file),
        "pinned by": _users_text(file.pinned_by),
        **({"cached by": _users_text(users)} if isinstance(users, list) else {}),
        "kept by": ",".join(map(_keeper_with_process, file.kept_by)) or "-",
    }


def _keeper_text(keeper: Keeper) -> str:
    return escape_controls(f"{keeper.kind} {keeper.id}".rstrip())


def _keeper_with_process(keeper: Keeper) -> str:
    return _keeper_text(keeper) + (f" (process {keeper.pid})" if keeper.pid else "")


def _users_text(names: list[str]) -> str:
    return escape_controls(",".join(names)) or "-"


def _kind_text(file: FileListed) -> str:
    """What follows the path of a directory or an unpacked archive; empty for a plain file."""
    if file.files is None:
        return " (unpacked)" if file.unpacked else ""
    return f" (unpacked, {file.files} files)" if file.unpacked else f"/ ({file.files} files)"


def _state_text(file: FileListed) -> str:
    if not file.verified:
        return "unverified"
    return file.reason.replace("_", " ")
