"""The two tasks that need the Hub: how the client runs one, and what it reports of a failure.

``downloader.py`` runs in a process of its own. ``huggingface_hub`` reads its variables at import,
has threads that cannot be cancelled, and logs signed URLs; and the caller may be using it too.
"""

from __future__ import annotations

import os
import select
import shlex
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from enum import StrEnum

import msgspec

from swarmcache.engine.client.threads import POLL_S
from swarmcache.errors import SourceUnreadable
from swarmcache.inputs.hub.name import HubName
from swarmcache.system.library_path import python_command

STOP_S = 0.3  # for a cancelled downloader to remove its files; less than a call's ``CLEANUP_S``
_MAIN = (
    "import sys; sys.path[:0] = sys.argv[2:]\n"
    "from swarmcache.inputs.hub.downloader import main; main(int(sys.argv[1]))"
)

NAMED_MAX = 3  # of the missing files
_LOG_IN = 'run "hf auth login" or set HF_TOKEN'


class Task(msgspec.Struct):
    """A look-up or a download.

    Without ``files`` it finds the commit of ``revision``, and stores the list of its files.
    Otherwise it downloads the ``files``, and ``revision`` is a commit.
    """

    cache: bytes
    folder: str
    kind: str
    repository: str
    revision: str
    files: list[str] = []


class Cause(StrEnum):
    GATED = "gated"
    NO_REPOSITORY = "no_repository"
    NO_REVISION = "no_revision"
    BAD_TOKEN = "bad_token"  # noqa: S105
    RATE_LIMITED = "rate_limited"
    UNREACHABLE = "unreachable"
    REFUSED = "refused"
    CANNOT_WRITE = "cannot_write"
    OTHER = "other"


class Outcome(msgspec.Struct):
    """How a task has ended: with a commit, or with a cause. It never holds a token or a URL.

    ``ended_s``: since the epoch. ``wait_s``: how long a rate limit lasts, or 0 if unknown.
    """

    ended_s: float
    commit: str = ""
    cause: Cause | None = None
    detail: str = ""
    wait_s: int = 0


def run_task(task: Task, environ: Mapping[str, str], tick: Callable[[int], None]) -> Outcome | int:
    """Return the outcome, or the exit code of a downloader that gave none. Raises OSError.

    ``tick`` often gets the bytes that are done. Its exception stops the downloader.
    """
    paths = [path for path in sys.path if os.path.isabs(path)]
    process = subprocess.Popen(
        [*python_command(), "-I", "-c", _MAIN, str(os.getpid()), *paths],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        env=environ,
        process_group=0,  # the terminal's signals are for the caller
    )
    assert process.stdin is not None and process.stdout is not None
    try:
        with suppress(BrokenPipeError), process.stdin:
            process.stdin.write(msgspec.json.encode(task) + b"\n")
        return _receive(process.stdout.fileno(), tick) or process.wait()
    finally:
        process.stdout.close()
        for stop in (process.terminate, process.kill):
            stop()
            with suppress(subprocess.TimeoutExpired):
                process.wait(STOP_S)


def _receive(fd: int, tick: Callable[[int], None]) -> Outcome | None:
    """Read lines with the bytes that are done, and then one with the outcome."""
    arrivals, decoder = select.poll(), msgspec.json.Decoder(Outcome | int)
    arrivals.register(fd, select.POLLIN)
    rest, done_bytes = b"", 0
    while True:
        tick(done_bytes)
        if not arrivals.poll(POLL_S * 1000):
            continue
        if not (data := os.read(fd, 1 << 16)):
            return None
        *lines, rest = (rest + data).split(b"\n")
        for line in lines:
            with suppress(msgspec.DecodeError):  # a ``sitecustomize`` may print
                if isinstance(message := decoder.decode(line), Outcome):
                    return message
                done_bytes = message


def failure(outcome: Outcome, name: HubName, cache: str) -> SourceUnreadable:
    """The error for a failed task, with a remedy if one is known."""
    detail, remedy = outcome.detail, ""
    match outcome.cause:
        case Cause.GATED:
            problem = f"the {name.kind} is gated"
            remedy = f"accept its terms on its page at the Hub, then {_LOG_IN}"
        case Cause.NO_REPOSITORY:
            problem = f"the Hub has no {name.kind} {name.repository}, or it is private"
            remedy = f"check the name, or {_LOG_IN}"
            if name.kind == "model":
                remedy += "; the name of a dataset starts with hf://datasets/"
        case Cause.NO_REVISION:
            problem = f"the {name.kind} has no branch, tag or commit {name.revision!r}"
        case Cause.BAD_TOKEN:
            problem, remedy = "the Hub rejects your token", f"{_LOG_IN} with a valid one"
        case Cause.RATE_LIMITED:
            problem = "the Hub's rate limit is reached"
            when = f"in {outcome.wait_s} s" if outcome.wait_s else "in a few minutes"
            remedy = f"try again {when}; the limit is higher if you {_LOG_IN}"
        case Cause.UNREACHABLE:
            problem, remedy = f"the Hub cannot be reached ({detail})", download_elsewhere(name)
        case Cause.REFUSED:
            problem, remedy = f"the Hub refuses the request ({detail})", "check your token's rights"
        case Cause.CANNOT_WRITE:
            problem = f"cannot write to the Hub cache {cache} ({detail})"
            remedy = "set HF_HOME to a shared directory with enough space"
        case _:
            problem = f"the download failed ({detail})"
            remedy = f"run {_download_command(name)} to see why"
    return SourceUnreadable(problem, remedy=remedy)


def download_elsewhere(name: HubName) -> str:
    return f"run {_download_command(name)} on a node with internet access"


def lacking(missing: Sequence[str]) -> str:
    """List the first missing files, and count the others."""
    more = f" and {len(missing) - NAMED_MAX} more" if missing[NAMED_MAX:] else ""
    return ", ".join(missing[:NAMED_MAX]) + more


def _download_command(name: HubName) -> str:
    words = ["hf", "download", name.repository]
    words += ["--repo-type", name.kind] if name.kind != "model" else []
    words += ["--revision", name.revision] if name.revision != "main" else []
    top = f"{name.path}/" if name.path else ""
    for glob in name.include:
        words += ["--include", top + glob]
    if name.path and not name.include:
        words += ["--include", f"{name.path}*"]
    for glob in name.exclude:
        words += ["--exclude", top + glob]
    return f'"{shlex.join(words)}"'
