"""Jobs that ask for one path with ``get`` or ``run --data``, and then wait for the test."""

import os
import select
import signal
import subprocess
import tempfile
from contextlib import suppress
from pathlib import Path

from testbed.fork_server import Forked
from tests.support.local_daemons import COMMAND, PATIENCE_S

# The command, in a process that goes on like a job script. An empty line stands for no path.
_GET_AND_WAIT = [
    *COMMAND[:-1],
    COMMAND[-1].replace("sys.exit(main())", "main(); print(flush=True); sys.stdin.read()")
    + "; sys.exit(0)",
]


class Job:
    """A session of ``user`` that asks ``node`` for ``source.top / name``.

    ``began``: the source's tick before the call. ``tree``: what a job of ``run`` has first read.
    ``stays``: the test lets it run on after the call.
    """

    def __init__(self, how, node, user, source, name, home):
        self.how, self.node, self.user, self.name = how, node, user, name
        self.began, self.path, self.tree, self.stays = source.tick, None, None, False

        original, socket = source.top / name, str(node.daemon.socket)
        if how == "get":
            command = [*_GET_AND_WAIT, "get", original]
        else:
            # The options are for the daemon that ``run`` starts while that of the node is down.
            command = [*COMMAND, "run", "--interface=lo", f"--cache-dir={home}/cache"]
            command += [f"--data=D={original}", "sh", "-c", 'realpath "$D"; read -r _ || :']

        self._messages = tempfile.TemporaryFile()  # noqa: SIM115
        self._process = Forked(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._messages,
            text=True,
            cwd=home,
            env={"PATH": os.defpath, "HOME": str(home), "SWARMCACHE_SOCKET": socket},
            user=user,
            start_new_session=True,
        )
        node.disk.show_session(self._process.pid)

    def __str__(self):
        return f"{self.how} of {self.name or '.'} by user {self.user} on {self.node.name}"

    def has_answer(self, timeout_s=0.0):
        return bool(select.select([self._process.stdout], [], [], timeout_s)[0])

    def take_answer(self):
        """Set ``path`` if the call has given a copy on the node."""
        path = Path(self._process.stdout.readline().rstrip("\n"))
        if path.is_relative_to(self.node.disk.cache_dir):
            self.path = path

    def said(self):
        return os.pread(self._messages.fileno(), 1 << 16, 0).decode(errors="replace")

    def end(self):
        """Let it end by itself, and return its exit code."""
        self._process.communicate(timeout=2 * PATIENCE_S)
        assert "Traceback" not in self.said(), f"{self}: {self.said()}"
        return self._process.returncode

    def kill(self):
        if self._process.returncode is None:
            with self._process, suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)

    def close(self):
        self.kill()
        self._messages.close()
