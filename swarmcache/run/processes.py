"""How the processes of a swarm are started, and what they do with signals."""

from __future__ import annotations

import ctypes
import os
import resource
import shlex
import signal
import sys
from collections.abc import Callable
from typing import NoReturn

from swarmcache.run import code_archive
from swarmcache.run.logic.protocol import PROTOCOL, Exited, OtherVersion, encode
from swarmcache.system.libc import libc
from swarmcache.system.library_path import python_command
from swarmcache.system.version import software_version
from swarmcache.values.protocol_numbers import UNNUMBERED, describe_release

# Fatal signals that users and schedulers send to all processes of a job, as ``sbatch --signal`` can
# with any number. The swarm ignores them.
JOB_SIGNALS: tuple[int, ...] = (
    *(signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGABRT, signal.SIGUSR1, signal.SIGUSR2),
    *(signal.SIGALRM, signal.SIGXCPU, signal.SIGVTALRM, signal.SIGPROF, signal.SIGPWR),
    *range(signal.SIGRTMIN, signal.SIGRTMAX + 1),
)
# From an agent to its fetcher. Neither the kernel nor any scheduler uses it.
DETACH_SIGNAL = signal.SIGSTKFLT
# In the environment of a swarm's own processes, so that no agent waits for them.
HELPER_VARIABLE = "_SWARMCACHE_HELPER"
_PR_SET_PDEATHSIG = 1


def ignore_job_signals() -> None:
    """Ignore ``JOB_SIGNALS`` and SIGTERM, so that the swarm outlives the job's processes."""
    for number in (*JOB_SIGNALS, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)


def die_with(parent: int) -> None:
    """In a new child: have the kernel kill this process when its parent exits."""
    libc.prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))
    if os.getppid() != parent:
        os._exit(1)


def fork_child(work: Callable[[], object]) -> int:
    """Call ``work`` in a child that dies with this process, and return its id. Raises OSError.

    The child exits however ``work`` ends, since it would otherwise run its parent's clean-up.
    """
    parent = os.getpid()
    if child := os.fork():
        return child
    try:
        die_with(parent)
        work()
    finally:
        os._exit(0)


def become_idle() -> NoReturn:
    """Execute ``sleep``, which keeps the namespaces and inheritable descriptors in little memory.

    Raises OSError.
    """
    os.closerange(0, 3)
    os.environ["PATH"] = f"{os.defpath}:{os.environ.get('PATH', '')}"
    os.execlp("sleep", "sleep", "10000d")  # noqa: S606


def allow_descriptors() -> tuple[int, int]:
    """Raise the limit on open files, of which each host of ssh takes two. Returns the old one."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limits[1], limits[1]))
    return limits


def python_module(name: str) -> list[str]:
    """The command that runs a module, with the code archive if this process has it."""
    if not code_archive.is_in_use():
        return [*_python(), "-m", name]

    start = f"import runpy; runpy.run_module({name!r}, run_name='__main__', alter_sys=True)"
    return [*_python(), "-c", _using_code_archive(code_archive.CLIENT) + start]


def _using_code_archive(last_part: int) -> str:
    """One line of Python that makes the imports after it use the code archive.

    It ignores any error, since a node may have a release without the archive. The program then
    imports as usual.
    """
    file = code_archive.__file__
    program = (
        "from importlib.machinery import SourceFileLoader\n"
        f"names = dict(__file__={file!r})\n"
        "try:\n"
        f" exec(SourceFileLoader('code_archive', {file!r}).get_code(None), names)\n"
        f" names['use']({last_part})\n"
        "except Exception: pass"
    )
    return f"exec({program!r}); "


def _python() -> list[str]:
    """The command for this Python. In a venv it ignores the job's ``PYTHON*`` variables."""
    return [*python_command(), "-I" if sys.prefix != sys.base_prefix else "-P"]


def agent_command() -> list[str]:
    """The agent in a wrapper that reports its exit, because srun continues without it.

    The wrapper forwards SIGTERM, which Slurm may send to nothing but the task itself.
    """
    ignored = " ".join(str(int(number)) for number in JOB_SIGNALS)
    exited = shlex.quote(encode(Exited()).decode().strip())
    # ssh passes this through the login shell. For csh it has no newline, and a space after "!".
    script = (
        f'trap "" {ignored}; cd /; exec 3<&0; "$@" <&3 3<&- 2>&1 & agent=$! ;'
        ' trap "kill $agent" TERM; while kill -0 $agent 2>/dev/null; do wait $agent; done;'
        f" echo {exited}"
    )
    serve = (
        "import swarmcache.run.agent.supervisor as agent;"
        " gc.freeze(); gc.enable();"  # as in ``lasting_imports``; forks then share these pages
        " swarmcache.system.lazy_imports.mark_own_process(); agent.main()"
    )
    # The node may have any release, so only ``serve`` uses a module below the top-level package.
    refuse = (
        "import importlib.metadata, json;"
        " found = importlib.metadata.distributions(name='swarmcache');"
        " version = next((each.version for each in found), '');"
        " print(json.dumps(dict(swarmcache='OtherVersion', version=version, protocol=protocol)),"
        " flush=True)"
    )
    start = (
        "import gc, os; gc.disable(); import swarmcache;"
        f" protocol = getattr(swarmcache, 'NETWORK_PROTOCOL', {UNNUMBERED});"
        f" exec({serve!r} if protocol == {PROTOCOL} else {refuse!r});"
        " os._exit(0)"  # the job waits, and nothing is buffered
    )
    if code_archive.is_in_use():
        start = _using_code_archive(code_archive.DAEMON) + start
    return ["/bin/sh", "-c", script, "sh", *_python(), "-c", start]


def refusal_of(node: OtherVersion) -> str:
    """Why a node with another protocol number takes no part, and the remedy."""
    theirs = describe_release(node.version, node.protocol)
    ours = describe_release(software_version(), PROTOCOL)
    return f"it has {theirs}, but the host of run has {ours}: install the same release on all nodes"
