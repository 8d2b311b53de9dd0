"""What the server of ``run`` tells the job about its first connection to the tracker."""

import socket
import subprocess
import sys
from pathlib import Path

import pytest

from swarmcache.run.logic.protocol import Join, Problem, decode_report, encode
from testbed.fork_server import Forked

pytestmark = pytest.mark.slow

SERVER = """
import os, sys, time
from pathlib import Path
from swarmcache.run.server import main as server
from swarmcache.run.workspace.directories import Directories
from swarmcache.run.logic.protocol import Options
from swarmcache.run.logic.protocol import Plan
from swarmcache.membership import tracker_session

own = Path(sys.argv[1])
connect, Tracker, prepare = tracker_session.connect, server.Tracker, server._prepare

def await_a_failed_attempt():
    while "no connection to the tracker" not in (own / "log").read_text():
        time.sleep(0.01)

def short_first_attempt(*arguments):
    tracker_session.connect = connect
    return connect(*arguments, timeout_s=0.01)

def late_tracker(*arguments):
    await_a_failed_attempt()
    return Tracker(*arguments)

async def late_prepare(*arguments):
    await server._in_thread(await_a_failed_attempt)
    await prepare(*arguments)

tracker_session.connect, server.Tracker = short_first_attempt, late_tracker
server._prepare, server._TRACKER_WAIT_MAX_S = late_prepare, float(sys.argv[2])
plan = Plan("swarm", "", b"s" * 64, Options([], None, False, "lo"), False, [], None, 1)
server.serve(plan, Directories(own, own / "files", False, False), os.dup(2), 1)
"""


def problems_until_ready(own: Path, wait_s: float, tracker: str | None = None) -> list[str]:
    """Run a server whose first attempt to connect fails. By default it runs the tracker too."""
    command = [sys.executable, "-c", SERVER, own, str(wait_s)]
    with Forked(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as server:
        reports = map(decode_report, server.stdout)
        offer = next(reports).tracker
        server.stdin.write(encode(Join(tracker or offer)))
        server.stdin.flush()
        problems = []
        while (report := next(reports)) is not None:  # it writes an empty line when it is ready
            problems += [report.text] if isinstance(report, Problem) else []
        server.communicate()
    return problems


def test_a_tracker_that_starts_after_the_first_attempt_is_no_problem(root: Path) -> None:
    assert problems_until_ready(root.parent, 100) == []
    assert "does not answer" in (root.parent / "log").read_text()


def test_a_tracker_that_never_answers_is_reported_with_the_cause(root: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        tracker = f"127.0.0.1:{silent.getsockname()[1]}"

        assert problems_until_ready(root.parent, 0, tracker) == [
            f"warning: no connection to the tracker: {tracker} does not answer",
            f"cannot reach the tracker at {tracker}: try --interface",
        ]
