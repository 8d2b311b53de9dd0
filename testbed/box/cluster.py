"""Runs swarmcache's tracker, daemons and commands in a box."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from testbed.box.hosts import Host
from testbed.box.private_mounts import REPOSITORY
from testbed.box.processes import Argument, Gate, Process
from testbed.box.topology import Box
from testbed.box.waiting import START_TIMEOUT_S


class Cluster:
    """swarmcache in a box: the tracker on `head`, and daemons on nodes.

        cluster = Cluster(box, {"file_servers.default.slots_max": 2})
        cluster.start()
        gets = [cluster.get(node, file) for node in box.nodes]
        paths = [cluster.paths(get, timeout_s=60) for get in gets]

    `settings` are dotted configuration keys, for the tracker and the daemons. `tracker` and
    `daemons` (by host name) are the most recently started processes. With `forked`, root's servers
    and commands other than `get` come from `fork_server.py`, which saves a second of CPU time each.
    `installed` is a `swarmcache` command that all processes run instead of this checkout.
    """

    PROGRAM = (os.fspath(Path(sys.executable).with_name("swarmcache")),)  # the installed script
    _FORKED_PROGRAM = ("-c", "from swarmcache.cli import run; run()")
    SOCKET = Path("/run/swarmcache/daemon.sock")
    TRACKER_PORT = 7380
    DAEMON_PORT = 7381

    def __init__(
        self,
        box: Box,
        settings: Mapping[str, object] | None = None,
        *,
        forked: bool = True,
        installed: Path | None = None,
    ) -> None:
        self.box = box
        self._forked = forked and installed is None
        self._installed = installed
        self._settings = dict(settings or {})
        self.secret_file = box.directory / "secret"
        self.secret_file.touch(mode=0o600)
        self.secret_file.write_text(os.urandom(32).hex() + "\n")
        self._tracker_address = f"{box.head.address}:{self.TRACKER_PORT}"
        self.tracker: Process | None = None
        self.daemons: dict[str, Process] = {}

    def start(self, nodes: Iterable[Host] | None = None) -> None:
        """Start the tracker and daemons on `nodes` (default: all), and wait until all are ready."""
        self.start_tracker()
        self.start_daemons(self.box.nodes if nodes is None else nodes)

    def start_tracker(self) -> Process:
        """Start or restart the tracker, always with the same state directory."""
        state = self.box.head.disk / "tracker"
        arguments: list[Argument] = ["tracker", "--listen", self._tracker_address]
        arguments += ["--state-dir", state, "--secret-file", self.secret_file]
        process = self._command(self.box.head, arguments)
        process.wait_for_stderr("swarmcache tracker ready on", START_TIMEOUT_S)
        self.tracker = process
        return process

    def start_daemons(
        self,
        nodes: Iterable[Host],
        settings: Mapping[str, object] | None = None,
        *,
        program: Sequence[str] = PROGRAM,
    ) -> list[Process]:
        """Start daemons concurrently, with additional settings, and wait until all are ready.

        `program`: the interpreter's arguments in place of the installed script, such as `-c` and
        code that injects a fault.
        """
        started = {node: self._daemon(node, settings or {}, program) for node in nodes}
        timeout_s = START_TIMEOUT_S * self.box.dilation.factor
        for process in started.values():
            process.wait_for_stderr("swarmcache daemon ready on", timeout_s)
        self.daemons.update((node.name, process) for node, process in started.items())
        return list(started.values())

    def get(
        self,
        node: Host,
        *files: Argument,
        options: Sequence[str] = (),
        uid: int = 0,
        gate: Gate | None = None,
    ) -> Process:
        """Start `swarmcache get` for `files` on `node`; it runs when the `gate` is opened."""
        return self.command(node, "get", *options, *files, uid=uid, gate=gate)

    def command(
        self, node: Host, *arguments: Argument, uid: int = 0, gate: Gate | None = None
    ) -> Process:
        """Start any `swarmcache` command that talks to the node's daemon."""
        env = {"SWARMCACHE_SOCKET": str(self.SOCKET)}
        return self._command(node, arguments, env, uid, gate=gate)

    @staticmethod
    def paths(get: Process, timeout_s: float) -> list[Path]:
        """The paths that a `get` printed. Raises ChildProcessError if it failed."""
        if get.wait(timeout_s) != 0:
            raise ChildProcessError(f"{get!r}: {get.stderr[-2000:]}")
        return [Path(line) for line in get.stdout.removesuffix("\n").split("\n")]

    def _daemon(
        self, node: Host, settings: Mapping[str, object], program: Sequence[str] = PROGRAM
    ) -> Process:
        arguments: list[Argument] = ["daemon", "--tracker", self._tracker_address]
        arguments += ["--listen", f"{node.address}:{self.DAEMON_PORT}"]
        arguments += ["--cache-dir", node.disk / "cache", "--socket", self.SOCKET]
        arguments += ["--secret-file", self.secret_file]
        env = setting_variables(settings)
        return self._command(node, arguments, env, program=program)

    def _command(
        self,
        host: Host,
        arguments: Sequence[Argument],
        env: Mapping[str, str] | None = None,
        uid: int = 0,
        program: Sequence[str] = PROGRAM,
        gate: Gate | None = None,
    ) -> Process:
        settings = setting_variables(self._settings)
        plain = program == self.PROGRAM and not (uid or gate)
        forked = self._forked and plain and arguments[0] != "get"
        command = [sys.executable, *(self._FORKED_PROGRAM if forked else program)]
        if self._installed:
            command = [str(self._installed)]
        return host.start(
            [*command, *arguments],
            env={"PYTHONPATH": str(REPOSITORY), **settings, **(env or {})},
            uid=uid,
            log=f"swarmcache-{os.fsdecode(arguments[0])}",
            gate=gate,
            forked=forked,
        )


def setting_variables(settings: Mapping[str, object]) -> dict[str, str]:
    """The environment variables that override these settings, given by their dotted keys."""
    return {
        "SWARMCACHE_" + key.upper().replace(".", "__"): str(value)
        for key, value in settings.items()
    }
