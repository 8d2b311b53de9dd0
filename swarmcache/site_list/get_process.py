"""Starts ``getter.py``, and turns its output into events."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path

import msgspec

from swarmcache.errors import ReasonCode
from swarmcache.site_list.logic import events as ev
from swarmcache.site_list.updates import FROM_SERVER_OPTION, Update
from swarmcache.system.service.interpreter import python_command

GETTER = "swarmcache.site_list.getter"


class GetProcess:
    """Carries out one ``Get``. ``submit`` receives its events in another thread.

    That thread also starts the process, because Python itself may be on a mount that hangs.
    ``own_pids`` has the process while it runs.
    """

    def __init__(
        self, get: ev.Get, socket: Path, own_pids: set[int], submit: Callable[[ev.SiteEvent], None]
    ) -> None:
        self._path = get.path
        self._arguments = [os.fsencode(socket), get.path, repr(get.max_stale_s).encode()]
        self._own_pids = own_pids
        self._submit = submit
        self._process: subprocess.Popen[bytes] | None = None
        self._killed = False

    def start(self, *, was_on_server: bool) -> None:
        """``was_on_server``: the path's pinned copy came from a file server."""
        if was_on_server:
            self._arguments.append(FROM_SERVER_OPTION.encode())

        try:
            threading.Thread(target=self._run, name="site-list", daemon=True).start()
        except RuntimeError as error:
            self._submit(self._broken(error))

    def kill(self) -> None:
        """End the process without waiting for it."""
        self._killed = True
        if self._process is not None:
            self._process.kill()

    def _run(self) -> None:
        try:
            ended = self._follow()
        except (OSError, msgspec.DecodeError) as error:
            ended = self._broken(error)

        if self._process is not None:
            self._own_pids.discard(self._process.pid)
        self._submit(ended)

    def _follow(self) -> ev.Got | ev.Failed:
        """Run the process until it has exited, and return its result."""
        last = Update()
        with subprocess.Popen(
            [*python_command(), "-P", "-m", GETTER, *self._arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
            process_group=0,  # Ctrl-C is for the daemon, which then kills it
        ) as process:
            self._process = process
            self._own_pids.add(process.pid)
            if self._killed:
                process.kill()

            assert process.stdout is not None
            for line in process.stdout:
                last = msgspec.json.decode(line, type=Update)
                self._submit(ev.GetAdvanced(self._path, last.has_data))

        if last.copy_path:
            return ev.Got(self._path, last.copy_path, last.from_server, last.mtime_ns, last.lacks)
        if last.problem:
            return ev.Failed(self._path, last.problem, last.reason, last.need)
        return self._broken(f"it has ended with status {process.returncode}")

    def _broken(self, cause: object) -> ev.Failed:
        reason = f"the process that gets it has failed: {cause}"
        return ev.Failed(self._path, ReasonCode.DAEMON_FAILED, reason)
