"""A tracker and daemons with modelled bytes, in namespaces of their own. Needs root and mkfs.xfs.

    with ModelledCluster(directory) as cluster:
        holder, other = cluster.start_nodes(2)
        model = make_shards(cluster.export / "model", 30, 5 * GB)
        holder.get(model).wait(60)                      # as fast as this machine can
        cluster.set_hardware(Hardware(link=10 * GBIT))
        other.get(model).wait(200)
        print(other.read_bytes)

All processes run on one ``Host`` of ``box/`` and talk over its loopback. Their files are
preallocated on one sparse XFS image. Paths are the same inside the host and outside.
"""

from __future__ import annotations

import math
import os
import shlex
import signal
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Self

from testbed.box import (
    REPOSITORY,
    UNMOUNT_OTHER_TESTS,
    Argument,
    Host,
    Process,
    private_directories,
    setting_variables,
)
from testbed.dilation import REAL_TIME, Dilation
from testbed.modelled_bytes.hardware import Hardware, NodeRecord, ServerRecord, export_in, record_of
from testbed.modelled_bytes.replacements import BULK_BYTES, LARGE_FILE_MIN_BYTES

TRACKER = "127.0.0.1:7380"
FIRST_PORT = 7400
PORTS_PER_NODE = 4
START_MAX_S = 60.0
IMAGE_SIZE = "15T"
# The memory for what is really written. If the product writes bulk bytes by a call that is not
# replaced, its disk fails here instead of filling that of the machine.
WRITTEN_MAX = "1g"

# The checkout comes last in the path, and -I ignores PYTHONPATH, so that another Python runs its
# own swarmcache.
_MODELLED_MAIN = (
    f"import runpy, sys; sys.path.append({str(REPOSITORY)!r}); "
    "runpy.run_module('testbed.modelled_bytes')"
)
_BULK_COMMANDS = ("daemon", "cp")


def make_file(path: Path, size_bytes: int) -> Path:
    """Make a large file of modelled bytes. Its size is rounded down to whole ``BULK_BYTES``.

    Files of less than ``BULK_BYTES`` may have any content; write them as usual.
    """
    assert size_bytes >= LARGE_FILE_MIN_BYTES, "too small to be modelled"
    with path.open("xb") as file:
        os.posix_fallocate(file.fileno(), 0, size_bytes - size_bytes % BULK_BYTES)
    return path


def make_shards(directory: Path, count: int, size_bytes: int) -> Path:
    """Make a directory of ``count`` large files, each of this size."""
    directory.mkdir()
    for index in range(count):
        make_file(directory / f"{index:05}.safetensors", size_bytes)
    return directory


class ModelledCluster:
    """A file server, whose files are in ``export``, a tracker, and the ``nodes`` started so far.

    The logs go below ``directory``. ``python`` runs its own installation of swarmcache, which may
    be a release. ``settings`` are for all processes, by their dotted keys. All rates are in the
    time of ``dilation``, which has a core for each node and one for the tracker.
    """

    def __init__(
        self,
        directory: Path,
        python: str = sys.executable,
        settings: Mapping[str, object] | None = None,
        dilation: Dilation = REAL_TIME,
    ) -> None:
        self.dilation = dilation
        self._directory = directory
        self._python = python
        self._settings = {"cluster.encryption": "off", **(settings or {})}  # the model has none
        self.nodes: list[Node] = []

    def __enter__(self) -> Self:
        self._directory.chmod(0o755)
        self.host = Host("modelled", "127.0.0.1", self._directory, self._script, self.dilation)
        try:
            self._set_up()
        except BaseException:
            self.host.end()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.host.end()

    def _script(self, host: Host) -> str:
        """The shell script that sets up the host's namespaces."""
        prefixes = [Path(prefix).resolve() for prefix in (sys.prefix, sys.base_prefix)]
        top = shlex.quote(str(host.directory))
        lines = [
            UNMOUNT_OTHER_TESTS,
            "ip link set dev lo up",
            *private_directories([self._directory, REPOSITORY, *prefixes]),
            f"mount -t tmpfs -o mode=755,size={WRITTEN_MAX} image {top}",
            f"truncate --size {IMAGE_SIZE} {top}/image",
            f"mkfs.xfs -q -K -l size=64m {top}/image",
            f"mount -o loop,X-mount.mkdir {top}/image {shlex.quote(str(host.disk))}",
        ]
        return "\n".join(lines)

    def _set_up(self) -> None:
        self.host.keeper.wait_ready()

        self.export = export_in(self.host.disk)
        self.export.mkdir()
        self.export.chmod(0o1777)
        self._settings["file_servers.modelled.paths"] = self.export
        self.set_server(math.inf)

        state = self.host.disk / "tracker"
        self.tracker = self.start("tracker", "--listen", TRACKER, "--state-dir", state)
        self.tracker.wait_for_stderr("swarmcache tracker ready on", START_MAX_S)

    def start_nodes(self, count: int, settings: Mapping[str, object] | None = None) -> list[Node]:
        """Add nodes whose daemons have these further settings, and wait until they are ready."""
        first = len(self.nodes)
        nodes = [Node(self, index, settings or {}) for index in range(first, first + count)]
        self.nodes += nodes

        for node in nodes:
            node.wait_ready()
        return nodes

    def set_hardware(self, hardware: Hardware) -> None:
        """Change the rates of all nodes that have been started."""
        for node in self.nodes:
            node.set_hardware(hardware)

    def set_server(
        self, bytes_per_s: float, latency_s: float = 0.0, request_bytes: int = 0
    ) -> None:
        """Change the file server, also during a transfer; see ``ServerRecord``.

        ``bytes_per_s``: its total rate. ``latency_s``: that of each request for bulk bytes.
        """
        record = ServerRecord.at(record_of(self.export))
        record.bytes_per_s = bytes_per_s
        record.latency_s = latency_s
        record.request_bytes = request_bytes

    @property
    def server_queue_s(self) -> float:
        """How long a request would now wait in the file server's queue."""
        free_at_s: float = ServerRecord.at(record_of(self.export)).free_at_s
        return max(free_at_s - self.dilation.monotonic_s(), 0.0)

    @property
    def read_bytes(self) -> int:
        """The bulk bytes that all nodes have read from the file server."""
        return sum(node.read_bytes for node in self.nodes)

    def start(
        self, command: str, *arguments: Argument, node: Node | None = None, uid: int = 0
    ) -> Process:
        """Start a subcommand of ``swarmcache``, with the settings and hardware of ``node``."""
        program: list[Argument] = ["-m", "swarmcache"]
        if node is not None and command in _BULK_COMMANDS:
            program = ["-c", _MODELLED_MAIN, node.directory]

        settings = self._settings if node is None else self._settings | node.settings
        return self.host.start(
            [self._python, "-I", *program, *command.split(), *arguments],
            env=setting_variables(settings),
            uid=uid,
            log=command if node is None else f"{node.directory.name}-{command}",
            on_core=() if node is None else node.on_core,
        )


class Node:
    """A daemon and its hardware. ``directory`` is its local disk, which also has its cache."""

    def __init__(
        self, cluster: ModelledCluster, index: int, settings: Mapping[str, object]
    ) -> None:
        self._cluster = cluster
        self._address = f"127.0.0.1:{FIRST_PORT + PORTS_PER_NODE * index}"
        self.settings = dict(settings)
        self.socket = f"/run/node{index}/socket"
        self.directory = cluster.host.disk / f"node{index}"
        self.on_core = cluster.dilation.add_host(self.directory.name)

        self.directory.mkdir()
        self.set_hardware(Hardware())
        self.daemon = self._start_daemon()

    def _start_daemon(self) -> Process:
        addresses = ("--tracker", TRACKER, "--listen", self._address)
        return self.start("daemon", *addresses, "--cache-dir", self.directory / "cache")

    def wait_ready(self) -> None:
        """Wait until the daemon has reached the tracker. Raises ChildProcessError if it exits."""
        timeout_s = START_MAX_S * self._cluster.dilation.factor
        self.daemon.wait_for_stderr("connected to the tracker", timeout_s)

    def restart(self, stop: signal.Signals = signal.SIGTERM) -> None:
        """End the daemon with a signal, and start another on the same cache."""
        self.daemon.signal(stop)
        self.daemon.wait(START_MAX_S)

        self.daemon = self._start_daemon()
        self.wait_ready()

    def set_hardware(self, hardware: Hardware) -> None:
        """Change the node's rates. Operations that have begun keep theirs."""
        NodeRecord.at(record_of(self.directory)).set_hardware(hardware)

    def start(self, command: str, *arguments: Argument, uid: int = 0) -> Process:
        """Start a subcommand of ``swarmcache`` with this node's socket."""
        return self._cluster.start(command, "--socket", self.socket, *arguments, node=self, uid=uid)

    def get(self, *arguments: Argument, uid: int = 0) -> Process:
        """Start a ``get`` that fails instead of falling back."""
        return self.start("get", "--strict", *arguments, uid=uid)

    def read_without_cache(self, path: Path) -> Process:
        """Start a job that reads a file or a directory from the file server."""
        command = [sys.executable, "-Sm", "testbed.modelled_bytes.plain_read"]
        return self._cluster.host.start(
            [*command, self.directory, path], directory=REPOSITORY, on_core=self.on_core
        )

    @property
    def peak_memory_bytes(self) -> int:
        """The current daemon's peak resident memory. Modelled bytes do not fill its buffers."""
        words = Path(f"/proc/{self.daemon.pid}/status").read_text().split()
        return int(words[words.index("VmHWM:") + 1]) * 1024

    @property
    def read_bytes(self) -> int:
        """The bulk bytes that this node has read from the file server, over all restarts."""
        return int(NodeRecord.at(record_of(self.directory)).read_bytes)

    @property
    def cpu_s(self) -> float:
        """The CPU time of the current daemon."""
        fields = Path(f"/proc/{self.daemon.pid}/stat").read_text().rpartition(")")[2].split()
        user_ticks, system_ticks = map(int, fields[11:13])
        return (user_ticks + system_ticks) / os.sysconf("SC_CLK_TCK")
