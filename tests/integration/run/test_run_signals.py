"""One signal reaches the command of `run` once, to whichever processes it is sent."""

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from swarmcache.system.procfs import processes_of
from testbed.box import wait_until
from tests.support.run.jobs import SWARMCACHE

pytestmark = pytest.mark.slow

# It prints each signal. Real-time signals queue, so two of them never merge.
COUNTER = """
import os, signal, sys
{move}
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGRTMIN, signal.SIGRTMAX])
print("ready", flush=True)
while signal.sigwait([signal.SIGRTMIN, signal.SIGRTMAX]) == signal.SIGRTMIN:
    print("got", flush=True)
"""


def children_of(pid):
    return list(map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split()))


def witnesses_of(pid):
    names = {child: Path(f"/proc/{child}/comm").read_text() for child in children_of(pid)}
    return [child for child, name in names.items() if name == "cat\n"]


RECEIVERS = {
    "run": lambda pid: [pid],
    "group": lambda pid: [-pid],
    "session": lambda pid: [it.pid for it in processes_of(os.geteuid()) if it.session == pid],
    "job": lambda pid: [*children_of(pid), pid],
}


@pytest.mark.parametrize(
    ("receivers", "move"),
    [
        pytest.param("job", "", marks=pytest.mark.smoke),
        ("run", ""),
        ("group", ""),
        ("group", "os.setpgid(0, 0)"),
        ("job", "os.setpgid(0, 0)"),
        ("session", "os.setsid()"),
        ("job", "os.setsid()"),
    ],
)
def test_a_signal_arrives_once(tmp_path, receivers, move):
    words = [
        SWARMCACHE,
        "run",
        "--cache-dir=cache",
        sys.executable,
        "-c",
        COUNTER.format(move=move),
    ]
    environ = {"PATH": os.defpath, "SWARMCACHE_SOCKET": "/no/daemon"}
    with subprocess.Popen(
        words, env=environ, cwd=tmp_path, stdout=subprocess.PIPE, text=True, start_new_session=True
    ) as job:
        assert job.stdout.readline() == "ready\n"
        wait_until(lambda: len(witnesses_of(job.pid)) == 3, 60, "the witnesses")

        # Stopped, `run` sees all of it at once, however slow this test is.
        os.kill(job.pid, signal.SIGSTOP)
        for pid in RECEIVERS[receivers](job.pid):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGRTMIN)
        os.kill(job.pid, signal.SIGCONT)
        assert job.stdout.readline() == "got\n"

        os.kill(job.pid, signal.SIGRTMAX)  # it is forwarded after the first
        assert job.stdout.read() == ""
    assert job.returncode == 0
