"""A signal during the renames of ``cp -r`` takes effect after them."""

import os
import signal
import subprocess
import sys

import pytest

from tests.support.local_daemons import PACKAGE_PARENT

# Sends itself a signal at the first rename. The second takes longer than a cancelled call may.
PROGRAM = f"""
import os, resource, signal, sys, threading, time
sys.path.insert(0, {str(PACKAGE_PARENT)!r})
import swarmcache
from swarmcache.writeback import copy, deferred_signals
from swarmcache.engine.commands import signals

resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
copy.CLEANUP_S = signals.CLEANUP_S = 0.01
number, rename, renamed = int(sys.argv[1]), os.rename, []
signal.signal(number, signal.SIG_DFL)
at_first, at_second = lambda: os.kill(os.getpid(), number), lambda: time.sleep(0.2)

def renaming(*paths):
    rename(*paths)
    renamed.append(paths)
    if len(renamed) < 3:
        (at_first, at_second)[len(renamed) - 1]()

def cp():
    swarmcache.Client("/nonexistent/daemon.sock").cp("local/.", "remote")
    return 0

os.rename = renaming
"""
COMMAND = "sys.exit(signals.run_until_signal(cp, copies=True))"
THREAD = "thread = threading.Thread(target=cp, daemon=True); thread.start(); thread.join()"
EXITS = "signal.signal(number, lambda *_: sys.exit(7))"
RAISES = "signal.signal(number, lambda *_: 1 / 0)\ntry: cp()\nexcept ZeroDivisionError: os._exit(7)"
FORKS = """
def at_first():
    if (child := os.fork()) == 0:
        os.kill(os.getpid(), number)
        os._exit(0)
    assert os.waitpid(child, 0)[1] == number
"""

pytestmark = pytest.mark.slow


def run(directory, number, ending):
    """The exit status, and the content of the destination's files."""
    for top, content in (("local", "new"), ("remote", "older")):
        (directory / top).mkdir()
        for name in "abcd":
            (directory / top / name).write_text(content)
    command = [sys.executable, "-c", PROGRAM + ending, str(int(number))]
    status = subprocess.run(command, cwd=directory, check=False).returncode
    return status, {(directory / "remote" / name).read_text() for name in "abcd"}


@pytest.mark.parametrize(
    ("number", "ending", "status"),
    [
        (signal.SIGQUIT, COMMAND, -signal.SIGQUIT),
        (signal.SIGALRM, COMMAND, -signal.SIGALRM),
        (signal.SIGTERM, COMMAND, 128 + signal.SIGTERM),
        (signal.SIGABRT, COMMAND, 128 + signal.SIGABRT),
        (signal.SIGTERM, "cp()", -signal.SIGTERM),
        (signal.SIGUSR1, THREAD, -signal.SIGUSR1),
        (signal.SIGTERM, f"{EXITS}; {THREAD}", 7),
        (signal.SIGTERM, RAISES, 7),
        (signal.SIGHUP, "signal.signal(number, signal.SIG_IGN); cp()", 0),
        (signal.SIGTERM, f"{FORKS}cp()", 0),
        (signal.SIGTERM, "at_first = int; cp(); os.kill(os.getpid(), number)", -signal.SIGTERM),
    ],
    ids=[
        *("quit", "alarm", "term", "abort", "program", "thread", "exit", "exception", "ignored"),
        *("forked child", "afterwards"),
    ],
)
def test_the_renames_are_finished_first(tmp_path, number, ending, status):
    assert run(tmp_path, number, ending) == (status, {"new"})
    assert sorted(os.listdir(tmp_path / "remote")) == list("abcd")


@pytest.mark.parametrize(
    ("ending", "status"), [("cp()", -signal.SIGTERM), (COMMAND, 128 + signal.SIGTERM)]
)
def test_a_hung_rename_does_not_keep_the_process_alive(tmp_path, ending, status):
    hang = "at_second = threading.Event().wait; deferred_signals.STALL_S = 0.05; "

    assert run(tmp_path, signal.SIGTERM, hang + ending) == (status, {"new", "older"})
