"""Finds the files that a job script requests, by a dry run of the script.

Only bash knows what ``"${files[$i]}"`` expands to, so bash runs the script. It is a *restricted*
bash (``set -r``) whose PATH holds only a few read-only programs; see ``job_files.bash``. In it,

* assignments, loops, conditions, functions, arrays, ``$(...)``, ``eval`` and ``source`` work;
* ``swarmcache get``, ``env`` and ``cf`` record their arguments and print the original path, and
  ``run`` and ``start`` record their inputs;
* ``TOOLS`` and the builtins without external effects run;
* any other command does nothing and succeeds, or fails if its name contains a slash;
* redirected output is discarded;
* all processes are killed after ``DRY_RUN_MAX_S``, and the files recorded so far are used.

This protects the user from the script's side effects. It is not a security sandbox: the script runs
as that user, on the submission host.

A restricted bash refuses commands with redirected output. To find their files too, ``rewrite``
first replaces redirections, using regular expressions that only approximate bash's syntax. bash
still refuses any redirection that they miss, so a miss can only hide a file.
"""

from __future__ import annotations

import os
import re
import selectors
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from importlib.resources import files as resources
from itertools import compress
from pathlib import Path
from threading import Thread

from swarmcache.engine.client.threads import call, side_by_side
from swarmcache.run.logic.changed_variables import callers_variables
from swarmcache.tools.submit.job_script import (
    OPTIONS_WITH_VALUE,
    JobScript,
    NoPreference,
    Request,
    Use,
    inputs_of_run,
)
from swarmcache.tools.submit.samples import SAMPLE_FILES_MAX

# Programs that have no option or command for writing.
TOOLS = (
    "basename",
    "cat",
    "cut",
    "dirname",
    "expr",
    "grep",
    "head",
    "id",
    "ls",
    "nl",
    "paste",
    "readlink",
    "realpath",
    "seq",
    "stat",
    "tac",
    "tail",
    "tr",
    "wc",
    "whoami",
)
# Programs that can write. job_files.bash allows only their read-only uses. mawk has no sandbox.
WRAPPED_TOOLS = {"swarmcache-sed": "sed", "swarmcache-awk": "gawk", "swarmcache-sort": "sort"}
SHELLS = {b"sh", b"bash", b"dash", b"ksh"}
DRY_RUN_MAX_S = 10.0
LINGER_S = 1.0
FILES_MAX = 10_000
RECORDS_MAX_BYTES = 8 << 20
REWRITTEN_MAX_BYTES = (
    128 << 10
)  # larger scripts are not rewritten: an unterminated quote makes the patterns quadratic
DIRECTORIES_MAX = 8  # directory changes to follow

# Variables that change how bash parses a script or make it run other code.
_UNSAFE_VARIABLES = re.compile(
    "BASH_.*|ENV|SHELLOPTS|BASHOPTS|POSIXLY_CORRECT|CDPATH|GLOBIGNORE|PS4|LD_PRELOAD|LD_AUDIT"
)


class DryRun:
    """A job script prepared for dry runs: one for a job, or one per task of an array.

        with DryRun(script, directory) as dry_run:
            requests = dry_run.requests({"SLURM_ARRAY_TASK_ID": "1"})

    ``directory`` is where the job will start. Raises NoPreference if it is not a shell script.
    """

    def __init__(self, script: JobScript, directory: Path) -> None:
        check_shell(script)
        bash = shutil.which("bash")
        if bash is None:
            raise NoPreference("bash is needed to analyse the job script, but is not installed")
        self._script = script
        self._directory = directory
        self._bash = bash
        self._tools = tempfile.TemporaryDirectory(prefix="swarmcache-")
        _install_tools(Path(self._tools.name), _rewritten(script.text, bash))

    def __enter__(self) -> DryRun:
        return self

    def __exit__(self, *_: object) -> None:
        self._tools.cleanup()

    def requests(
        self, variables: Mapping[str, str], timeout_s: float = DRY_RUN_MAX_S
    ) -> list[Request]:
        """Return the script's requests in order: its mounts, and the other paths that exist.

        ``variables`` are those that the scheduler sets; they extend this process's environment.
        """
        deadline_s = time.monotonic() + timeout_s
        found: dict[Request, None] = {}
        # A restricted bash cannot change its directory. So a ``cd`` ends the run, and the script is
        # started again in the new directory.
        where, cds_done = self._directory, 0
        for _ in range(DIRECTORIES_MAX + 1):
            moved = False
            environment = self._environment(variables, cds_done)
            for kind, value, *more in _records(self._run(where, environment, deadline_s)):
                if kind == b"cd":
                    where, cds_done, moved = Path(os.fsdecode(value)), int(more[0]), True
                elif kind == b"run":
                    found.update(dict.fromkeys(inputs_of_run(value, more)))
                else:
                    found[Request(value)] = None
            if not moved:
                break

        # A mount may be a pattern, and only a limited number of mounts is ever looked up.
        others = [request for request in found if request.use is not Use.MOUNT][:FILES_MAX]
        paths = [request.path for request in others]
        exist = call(lambda _: side_by_side(os.path.exists, paths), paths)
        existing = set(compress(others, exist))
        return [request for request in found if request.use is Use.MOUNT or request in existing]

    def _environment(self, variables: Mapping[str, str], cds_done: int) -> dict[str, str]:
        own = {
            name: value
            for name, value in callers_variables(os.environ).items()
            if not _UNSAFE_VARIABLES.fullmatch(name)
        }
        return {
            **own,
            **variables,
            "SWARMCACHE_DRY_RUN": "1",
            "SWARMCACHE_TOOLS": self._tools.name,
            "SWARMCACHE_CDS_DONE": str(cds_done),
            "SWARMCACHE_OPTIONS_WITH_VALUE": " ".join(OPTIONS_WITH_VALUE),
            "SWARMCACHE_MOUNTS_MAX": str(SAMPLE_FILES_MAX),
            "SWARMCACHE_CWD": str(self._directory),
        }

    def _run(self, where: Path, environment: dict[str, str], deadline_s: float) -> bytes:
        """Run the script in a directory and return its raw records."""
        reading, writing = os.pipe()
        with open(reading, "rb", buffering=0) as pipe:
            try:
                process = subprocess.Popen(
                    [
                        self._bash,
                        "--noprofile",
                        "--norc",
                        "-c",
                        _prelude(),
                        self._script.name,
                        *self._script.arguments,
                    ],
                    cwd=where,
                    env={**environment, "SWARMCACHE_RECORD_FD": str(writing)},
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.DEVNULL,
                    pass_fds=[writing],
                    start_new_session=True,
                )
            except OSError:  # the directory is missing or inaccessible
                return b""
            finally:
                os.close(writing)
            try:
                return _read_until_end(pipe.fileno(), process.pid, deadline_s)
            finally:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()


def check_shell(script: JobScript) -> None:
    """Raise NoPreference unless the script's interpreter is a bash-compatible shell."""
    first = script.text.split(b"\n", 1)[0]
    if not first.startswith(b"#!"):
        raise NoPreference("the job script does not begin with #!")
    words = first[2:].split()
    names = [os.path.basename(word) for word in words if not word.startswith(b"-")]
    name = names[1] if names[:1] == [b"env"] and len(names) > 1 else b"".join(names[:1])
    if name not in SHELLS:
        raise NoPreference(f"the job script runs {os.fsdecode(name) or 'nothing'}, not a shell")
    if b"\0" in script.text:
        raise NoPreference("the job script contains NUL bytes")


# --- bash ----------------------------------------------------------------------------------------


def _install_tools(tools: Path, text: bytes) -> None:
    """Fill the dry run's only directory in PATH with the script and the allowed programs."""
    (tools / "job").write_bytes(text)
    for name, program in [*((name, name) for name in TOOLS), *WRAPPED_TOOLS.items()]:
        place = shutil.which(program)
        if place is not None:
            (tools / name).symlink_to(os.path.realpath(place))


def _records(output: bytes) -> Iterator[list[bytes]]:
    """Parse the records, and drop a truncated one.

    They are ["file", path], ["run", directory, *options], and at the end ["cd", path, count].
    """
    fields = iter(output.split(b"\0")[:-1])
    with suppress(StopIteration, ValueError):  # background processes may mix their long records
        for kind in fields:
            record = [kind, next(fields)]
            if kind == b"cd":
                record.append(next(fields))
            elif kind == b"run":
                record += [next(fields) for _ in range(int(next(fields)))]
            yield record


def _prelude() -> str:
    return (resources("swarmcache.tools.submit") / "job_files.bash").read_text()


def _read_until_end(fd: int, pid: int, deadline_s: float) -> bytes:
    """Read until end of file or the deadline.

    The script's background processes get ``LINGER_S`` more after it has exited.
    """
    output = b""
    ended = _exit_fd(pid)
    try:
        with selectors.DefaultSelector() as selector:
            selector.register(fd, selectors.EVENT_READ)
            selector.register(ended, selectors.EVENT_READ)
            while len(output) < RECORDS_MAX_BYTES:
                ready = [key.fd for key, _ in selector.select(deadline_s - time.monotonic())]
                if fd in ready:
                    data = os.read(fd, 1 << 16)
                    if not data:
                        break
                    output += data
                elif ended in ready:
                    selector.unregister(ended)
                    deadline_s = min(deadline_s, time.monotonic() + LINGER_S)
                else:
                    break
    finally:
        os.close(ended)
    return output


def _exit_fd(pid: int) -> int:
    """Return a file descriptor that becomes readable when this child exits.

    It emulates pidfd_open(), which needs Linux 5.3 and support in the Python build.
    """
    ended, ending = os.pipe()

    def wait() -> None:
        with suppress(ChildProcessError):  # SIGCHLD is ignored, or the child was already reaped
            os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        os.close(ending)

    Thread(target=wait, daemon=True).start()
    return ended


# --- rewriting -----------------------------------------------------------------------------------

# Atomic groups and possessive quantifiers prevent backtracking.
_SINGLE_QUOTED = rb"\$?'[^']*+'"
_SUBSTITUTED = rb"\$\((?>[^()]|\((?>[^()]|\([^()]*+\))*+\))*+\)"
_DOUBLE_QUOTED = rb'"(?>\\.|' + _SUBSTITUTED + rb'|[^"\\])*+"'
_WORD = (
    rb"(?>"
    + b"|".join([rb"\\.", _SINGLE_QUOTED, _SUBSTITUTED, _DOUBLE_QUOTED, rb"\$\{[^{}]*+\}"])
    + rb"|[^\s;|&()<>\"'`\\])++"
)
# An output redirection, or some text in which ">" is no redirection.
_TOKEN = re.compile(
    b"|".join(
        [
            rb"(?P<escaped>\\.)",
            rb"(?P<comment>(?<![^\s;])#[^\n]*+)",
            rb"(?P<single>" + _SINGLE_QUOTED + rb")",
            rb"(?P<double>" + _DOUBLE_QUOTED + rb")",
            rb"(?P<test>\[\[ .{0,200}? \]\]|\(\(.{0,200}?\)\))",
            rb"(?P<both>&>>?[ \t]*+" + _WORD + rb")",
            rb"(?P<fd>\{\w+\}|(?<![\w$])\d+)?(?P<out>(?<![<>-])>(?:>|\|)?[ \t]*+" + _WORD + rb")",
        ]
    ),
    re.DOTALL,
)
_INNER = re.compile(_SUBSTITUTED, re.DOTALL)
_COMMAND_STARTS = rb"(^|[;&|(`{]|\b(?:then|do|else|elif|if|while|until|time|exec)\b|!)([ \t]*)"
# An allowed program that is called by its path, which a restricted bash would refuse.
_WITH_SLASH = re.compile(
    _COMMAND_STARTS
    + rb"\"?(?:\$\{?\w+\}?|~|[\w.+-]*)(?:/(?:[\w.+-]+|\$\{?\w+\}?))*/("
    + b"|".join(name.encode() for name in ("swarmcache", "cf", "sed", "awk", "sort", *TOOLS))
    + rb")\"?(?=[ \t;|&)`]|$)",
    re.MULTILINE,
)
# Either would abort the dry run: ``set -e`` or ``set -u`` because commands are stubbed and job
# variables unset, and an assignment to a variable that a restricted bash makes read-only.
_SET_OPTION = re.compile(_COMMAND_STARTS + rb"set(?=[ \t]+[-+][A-Za-z])", re.MULTILINE)
_FIXED_VARIABLE = re.compile(rb"(?<![\w${])(PATH|SHELL|ENV|BASH_ENV|HISTFILE)(?=\+?=)")
_NETWORK = re.compile(rb"/dev/(?:tcp|udp)/")


def rewrite(text: bytes) -> bytes:
    """Discard the script's redirected output, and remove what would abort a restricted bash."""
    text = _NETWORK.sub(b"/dev/null/", text)
    text = _FIXED_VARIABLE.sub(rb"_\1", text)
    text = _SET_OPTION.sub(rb"\1\2:", text)
    text = _WITH_SLASH.sub(rb"\1\2\3", text)
    return _TOKEN.sub(_without_output, text)


def _without_output(token: re.Match[bytes]) -> bytes:
    """Redirect the output in a match of ``_TOKEN`` to descriptor 199, which is /dev/null."""
    if token["double"]:
        return _INNER.sub(
            lambda inner: b"$(" + _TOKEN.sub(_without_output, inner[0][2:-1]) + b")", token[0]
        )
    if token["both"]:
        return b">&199 2>&199"
    if token["out"]:
        return (token["fd"] or b"") + b">&199"
    return token[0]


def _rewritten(text: bytes, bash: str) -> bytes:
    """Return the rewritten script, or the original if rewriting broke its syntax."""
    if len(text) > REWRITTEN_MAX_BYTES:
        return text
    changed = rewrite(text)
    checked = subprocess.run(
        [bash, "-n"],
        input=changed,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        check=False,
    )
    return changed if checked.returncode == 0 else text
