"""A real daemon whose cache is on several loop disks."""

from __future__ import annotations

import os
import secrets
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.errors import DaemonUnavailable
from swarmcache.tools.demo.processes import Program
from testbed.box import wait_until
from tests.support.loop_disks import LoopDisk, loop_disk

MIB = 1 << 20
PATIENCE_S = 60.0
LOSS = "lost the cache directory"
SIZES_MIB = {"ext4": 320, "xfs": 384, "xfs-64k": 384}  # XFS has a large log
MOUNT_OPTIONS = {"ext4": ["errors=remount-ro"], "xfs": [], "xfs-64k": []}


class Node:
    """A local daemon with cache directories on these disks."""

    def __init__(self, place: Path, tracker: str, roots: Sequence[Path], *options: str) -> None:
        self.socket = place / "run" / "daemon.sock"
        self._arguments = [
            "daemon",
            "--listen",
            "127.0.0.1:0",
            "--tracker",
            tracker,
            "--config",
            "/dev/null",
            "--socket",
            str(self.socket),
            *(text for root in roots for text in ("--cache-dir", str(root))),
        ]
        self._environment = {**os.environ, **dict(option.split("=", 1) for option in options)}
        self.start()

    def start(self) -> None:
        self.program = Program("the daemon", self._arguments, self._environment)
        self.program.wait_until_ready()
        self.wait_for(lambda status: status["node"]["tracker_connected"], "the tracker")

    def stop(self) -> None:
        if self.program.process.returncode is None:
            self.program.process.send_signal(signal.SIGTERM)
            wrong = self.program.end()
            assert not wrong, wrong

    def errors(self) -> list[str]:
        return [line for line in self.program.lines if " ERROR " in line or "Traceback" in line]

    def only_error(self) -> str:
        errors = self.errors()
        assert len(errors) == 1, self.program.stderr_tail()
        return errors[0]

    def status(self) -> dict[str, Any]:
        with BaseClient(bytes(self.socket)) as client:
            return client.status()

    def wait_for(self, condition: Callable[[dict[str, Any]], object], what: str) -> None:
        def fulfilled() -> bool:
            try:
                return bool(condition(self.status()))
            except DaemonUnavailable:
                return False

        wait_until(fulfilled, PATIENCE_S, f"{what}: {self.program.stderr_tail()}")

    def wait_until_lost(self) -> None:
        """Wait until the daemon has noticed that a disk is lost."""
        self.wait_for(lambda status: any(d["lost"] for d in status["node"]["directories"]), LOSS)

    def replicas(self) -> int:
        """The number of replicas that the tracker lists for this node."""
        status = self.status()
        nodes = {node["node"]: node["replicas"] for node in status["cluster"]["nodes"]}
        return int(nodes[status["node"]["address"]])

    def getting(self, *files: Path) -> subprocess.Popen[bytes]:
        """Start a ``get``."""
        command = [sys.executable, "-m", "swarmcache", "get", "--no-progress", *map(str, files)]
        environment = {**os.environ, "SWARMCACHE_SOCKET": str(self.socket)}
        return subprocess.Popen(
            command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE
        )

    def get(self, *files: Path) -> list[Path]:
        """Run ``swarmcache get``, and check each printed path's content against its source."""
        return finish(self.getting(*files), *files)


def finish(getting: subprocess.Popen[bytes], *files: Path) -> list[Path]:
    output, reasons = getting.communicate(timeout=PATIENCE_S)
    assert getting.returncode == 0, reasons
    paths = [Path(line) for line in output.decode().splitlines()]
    for path, file in zip(paths, files, strict=True):
        assert path.read_bytes() == file.read_bytes()
    return paths


class Setting:
    """A tracker, and two disks with an empty cache directory each."""

    def __init__(self, place: Path, disks: Sequence[LoopDisk], started: ExitStack) -> None:
        self.place = place
        self.disks = disks
        self.sources = place / "sources"
        self.roots = [disk.path / "cache" for disk in disks]
        for root in self.roots:
            root.mkdir(mode=0o711)
        self._started = started
        arguments = ["tracker", "--listen", "127.0.0.1:0", "--config", "/dev/null"]
        arguments += ["--state-dir", str(place / "tracker")]
        self._tracker = Program("the tracker", arguments, os.environ)
        started.callback(self._end_tracker)
        self._address = self._tracker.wait_until_ready()

    def _end_tracker(self) -> None:
        self._tracker.process.send_signal(signal.SIGTERM)
        self._tracker.end()

    def node(self, name: str, roots: Sequence[Path], *options: str) -> Node:
        (self.place / name).mkdir()
        node = Node(self.place / name, self._address, roots, *options)
        self._started.callback(node.stop)
        return node

    def file(self, name: str, size_bytes: int) -> Path:
        path = self.sources / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(secrets.token_bytes(size_bytes))
        return path

    def disk_of(self, path: Path) -> int:
        """The index of the disk that holds a path, or -1."""
        found = [number for number, root in enumerate(self.roots) if path.is_relative_to(root)]
        return found[0] if found else -1


@contextmanager
def setting(place: Path, kinds: Sequence[str]) -> Iterator[Setting]:
    with ExitStack() as mounted:
        disks = [
            mounted.enter_context(loop_disk(place, kind, SIZES_MIB[kind], *MOUNT_OPTIONS[kind]))
            for kind in kinds
        ]
        with ExitStack() as started:
            yield Setting(place, disks, started)
