"""Jobs that get paths from a daemon, and live on: scripts, batch jobs and interactive shells.

All have these members:

    job.get(paths)      the paths that the job is given, and the messages
    job.is_running      whether it has a process other than an interactive shell
    job.end()           returns once its processes are gone

``show_session`` is called with the id of each session that a job begins.
"""

import json
import os
import pty
import select
import shlex
import subprocess
import sys
from itertools import count
from pathlib import Path

from testbed.fork_server import Forked
from tests.support.local_daemons import COMMAND, NO_SWARMS, PATIENCE_S

_PIPES = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
_SCRIPT = f"""{NO_SWARMS}
import json, sys, swarmcache
for line in sys.stdin:
    with swarmcache.Client(sys.argv[1]) as client:
        answers = client.get_many(json.loads(line), {PATIENCE_S})
    print(json.dumps([[str(each), each.reason] for each in answers]), flush=True)
sys.exit(0)
"""
_PROMPT = "ready>"
_numbers = count()


def new_job_id():
    """One that no job of a concurrent test has."""
    return f"{os.getpid()}{next(_numbers):05}"


class Script:
    """A Python program in a session of its own.

    Its ``variables`` are not in ``/proc/PID/environ``, as after ``setproctitle``.
    """

    def __init__(self, socket, show_session, user, variables=None):
        self.user, self.is_running = user, True
        self._process = Forked(
            [sys.executable, "-c", _SCRIPT, socket],
            text=True,
            cwd="/",
            env=variables or {},
            user=user,
            start_new_session=True,
            **_PIPES,
        )
        show_session(self._process.pid)

    def get(self, paths):
        print(json.dumps(list(map(str, paths))), file=self._process.stdin, flush=True)
        line = self._process.stdout.readline()
        assert line, self._process.stderr.read()
        answers, reasons = zip(*json.loads(line), strict=True)
        return list(map(Path, answers)), reasons

    def end(self):
        self.is_running = False
        with self._process:
            self._process.kill()


class BatchJob:
    """A job of Slurm. Each ``get`` is a step, with a session that ends with it.

    Between ``pause`` and ``resume`` it has no process on the node.
    """

    def __init__(self, socket, show_session, user, variables=None):
        self.user, self.is_running = user, False
        self._socket, self._show_session = socket, show_session
        environ = {"SLURM_JOB_ID": new_job_id(), **(variables or {})}
        self._options = {"cwd": "/", "env": environ, "user": user, "start_new_session": True}
        self.resume()

    def get(self, paths):
        command = [*COMMAND, "get", f"--socket={self._socket}", *paths]
        with Forked(command, text=True, **self._options, **_PIPES) as step:
            self._show_session(step.pid)
            printed, messages = step.communicate(timeout=PATIENCE_S)
        assert step.returncode == 0, messages
        return list(map(Path, printed.splitlines())), messages

    def resume(self):
        command = ["/bin/sh", "-c", "echo; read -r _"]
        self._script = subprocess.Popen(command, **self._options, **_PIPES)
        self._show_session(self._script.pid)
        self._script.stdout.readline()  # only now does /proc surely show its variables
        self.is_running = True

    def pause(self):
        self.is_running = False
        with self._script:
            self._script.kill()

    end = pause


class Shell:
    """An interactive bash of this user on a terminal, with its files in ``directory``.

    It is idle, except that it has a background program between ``resume`` and ``pause``.
    """

    user = None

    def __init__(self, socket, show_session, directory):
        directory.mkdir()
        self.is_running, self._directory = False, directory
        self._terminal, self._its_end = pty.openpty()
        environ = {"PATH": os.defpath, "TERM": "dumb", "HISTFILE": os.devnull}
        environ |= {"PROGRAM": COMMAND[-1], "SWARMCACHE_SOCKET": str(socket)}

        # The first terminal that the leader of a session opens becomes its controlling one.
        start = 'exec bash --norc --noediting -i <>"$0" >&0 2>&0'
        self._process = subprocess.Popen(
            ["/bin/bash", "-c", f"PS1={shlex.quote(_PROMPT)} {start}", os.ttyname(self._its_end)],
            cwd=directory,
            env=environ,
            start_new_session=True,
        )
        show_session(self._process.pid)
        self._read_to_prompt()

    def get(self, paths):
        """The command of a substitution is in the shell's own process group."""
        get = f'{shlex.join(COMMAND[:-1])} "$PROGRAM" get {shlex.join(map(str, paths))}'
        self._type(f'echo "$({get} 2>messages)" >printed')
        printed, messages = (self._read(name) for name in ("printed", "messages"))
        return list(map(Path, printed.splitlines())), messages

    def resume(self):
        self._type("rm -f pid; sh -c 'echo $$ >pid; exec sleep 1000' &")
        self._type("until test -s pid; do sleep 0.01; done")
        self.is_running = True

    def pause(self):
        self.is_running = False
        self._type("kill -KILL $!; wait")

    def end(self):
        if self._process.returncode is not None:
            return
        try:
            if self.is_running:
                self.pause()
        finally:
            self._process.kill()
            self._process.wait()
            os.close(self._terminal)
            os.close(self._its_end)

    def _read(self, name):
        return (self._directory / name).read_text()

    def _type(self, line):
        os.write(self._terminal, f"{line}\n".encode())
        self._read_to_prompt()

    def _read_to_prompt(self):
        shown = b""
        while _PROMPT.encode() not in shown:
            assert select.select([self._terminal], [], [], PATIENCE_S)[0], f"no prompt: {shown}"
            shown += os.read(self._terminal, 4096)
