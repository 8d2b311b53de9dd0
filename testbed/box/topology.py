"""Builds a box: its hosts, the switch between them, and their mounts of the file server."""

from __future__ import annotations

import contextlib
import os
import shlex
import subprocess
import sys
import time
from pathlib import Path
from types import TracebackType

from testbed.box.availability import BoxUnavailable, missing
from testbed.box.file_server import FileServer
from testbed.box.hosts import NODES_MAX, Host
from testbed.box.keeper import Keeper
from testbed.box.private_mounts import REPOSITORY, UNMOUNT_OTHER_TESTS, private_directories
from testbed.box.waiting import START_TIMEOUT_S
from testbed.dilation import REAL_TIME, Dilation

_DELAYED_MAC = "02:00:00:00:77:02"  # see ``Box.delay_requests``


class Box:
    """A cluster of `hosts` nodes plus `head` and `fs`, as a context manager.

    Parameters: `hosts`, the number of nodes; `rate_mbit`, the rate of every link in each direction
    in Mbit/s, None for no limit; `directory`, an existing directory for this box alone; `disk_mib`,
    the size of each host's disk in MiB; `attr_timeout_s`, the lifetime of the nodes' attribute
    cache; `delay_line`, the compiled `benchmarks/tools/delayline.c` and
    the round trip in milliseconds that it adds between any two hosts; `server_latency_ms`, what the
    delay line adds to that for `fs`; `dilation`, the time of the hosts, in which these rates and
    durations are given.

    Attributes: `nodes`, `head`, `fs`; `box["node3"]`; `export`, the file server's directory, an
    ordinary one outside and a network mount at the same path on nodes; `file_server`, with its
    access log.

    The mount behaves like NFS with close-to-open consistency: a node's page cache keeps a file's
    data until an `open` finds another size or mtime. SFTP carries mtime in whole seconds, so nodes
    miss a replacement of the same size within the same second. Use `put` to avoid that.

    Raises BoxUnavailable with the reasons from `missing()`.
    """

    def __init__(
        self,
        hosts: int = 8,
        rate_mbit: float | None = 200.0,
        *,
        directory: Path,
        disk_mib: int = 2048,
        attr_timeout_s: float = 0.0,
        delay_line: tuple[Path, float] | None = None,
        server_latency_ms: float = 0.0,
        dilation: Dilation = REAL_TIME,
    ) -> None:
        assert 1 <= hosts <= NODES_MAX, f"{hosts} nodes"
        self.directory = directory.resolve(strict=True)
        self.export = self.directory / "export"
        self.rate_mbit = rate_mbit
        self.dilation = dilation
        self._node_names = [f"node{number}" for number in range(1, hosts + 1)]
        self._delay_line = delay_line
        self._server_latency_ms = server_latency_ms
        self._disk_mib = disk_mib
        self._attr_timeout_s = attr_timeout_s
        self._cleanup = contextlib.ExitStack()
        self._put_mtime_s = int(time.time()) - 100_000  # far from the mtimes of other writers
        self._hosts: dict[str, Host] = {}

    def __enter__(self) -> Box:
        reasons = missing()
        if reasons:
            raise BoxUnavailable("; ".join(reasons))
        try:
            self._set_up()
        except BaseException:
            self._cleanup.close()
            raise
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._cleanup.close()

    def __getitem__(self, name: str) -> Host:
        return self._hosts[name]

    @property
    def nodes(self) -> list[Host]:
        return [self._hosts[name] for name in self._node_names]

    @property
    def head(self) -> Host:
        return self._hosts["head"]

    @property
    def fs(self) -> Host:
        return self._hosts["fs"]

    def put(self, name: str, data: bytes) -> Path:
        """Create or atomically replace a file of the export.

        Its mtime is in whole seconds, which nodes see exactly, and later than that of any earlier
        `put` of this box, so that nodes can distinguish the versions of a file.
        """
        path, beside = self.export / name, self.directory / "being_put"
        beside.write_bytes(data)
        self._put_mtime_s += 1
        os.utime(beside, (self._put_mtime_s, self._put_mtime_s))
        os.replace(beside, path)
        return path

    def delay_requests(self, program: Path, latency_ms: float) -> None:
        """Send the nodes' packets to `fs` through the delay line `program`, but not the replies.

        That lengthens the round trip like `server_latency_ms`, and costs no CPU time for the bytes
        that the server sends. The delayed packets take a second link, which is not shaped.
        """
        port = "fs-in"
        far = self._start_delay_line(program, port, round(latency_ms * 1000))
        lines = [
            f"link set dev {far} netns {self.fs.keeper.pid} name eth1",
            f"link set dev {port} master switch up addrgenmode none",
        ]
        self._switch.call(["ip", "-batch", "-"], "\n".join(lines) + "\n")
        # The switch never sees a packet from this address, and would send those to it everywhere.
        self._switch.call(["bridge", "fdb", "add", _DELAYED_MAC, "dev", port, "master", "static"])

        script = f"""
            ip link set dev eth1 address {_DELAYED_MAC} arp off up addrgenmode none
            for device in all eth1; do echo 0 > /proc/sys/net/ipv4/conf/$device/rp_filter; done
        """
        self.fs.keeper.call(["sh", "-eu"], script)
        entry = [self.fs.address, "lladdr", _DELAYED_MAC, "dev", "eth0", "nud", "permanent"]
        for node in self.nodes:
            node.keeper.call(["ip", "neigh", "replace", *entry])

    def _addresses(self) -> dict[str, str]:
        nodes = {name: f"10.77.1.{number}" for number, name in enumerate(self._node_names, 1)}
        return {"head": "10.77.0.1", "fs": "10.77.0.2", **nodes}

    def _set_up(self) -> None:
        self.directory.chmod(0o755)
        self.export.mkdir()
        addresses = self._addresses()
        (self.directory / "etc_hosts").write_text(
            "127.0.0.1 localhost\n"
            + "".join(f"{address} {name}\n" for name, address in addresses.items())
        )
        self._switch = Keeper("", whole_host=False)
        self._cleanup.callback(self._switch.end)
        self._on_switch_cores = self.dilation.add_host("switch", is_limited=False)
        for name, address in addresses.items():
            self._hosts[name] = Host(name, address, self.directory, self._script, self.dilation)
            self._cleanup.callback(self._hosts[name].end)
        for keeper in [self._switch, *(host.keeper for host in self._hosts.values())]:
            keeper.wait_ready()
        self._connect()
        self.file_server = FileServer(self.fs, self.export)
        mounts = [self.file_server.mount(node, self._attr_timeout_s) for node in self.nodes]
        for mount in mounts:
            if mount.wait(START_TIMEOUT_S) != 0:
                raise BoxUnavailable(f"cannot mount the export: {mount.stderr}")

    def _connect(self) -> None:
        lines = ["link add name switch type bridge mcast_snooping 0"]
        for host in self._hosts.values():
            lines += [
                *self._cable(host),
                f"link set dev {host.name} master switch up addrgenmode none",
            ]
        lines.append("link set dev switch up addrgenmode none")
        self._switch.call(["ip", "-batch", "-"], "\n".join(lines) + "\n")
        for host in self._hosts.values():
            host.plug_in(self._switch, self.rate_mbit)

    def _cable(self, host: Host) -> list[str]:
        """The `ip` commands, for the switch, that give `host` its `eth0`."""
        if self._delay_line is None:
            return [f"link add name {host.name} type veth peer name eth0 netns {host.keeper.pid}"]
        program, round_trip_ms = self._delay_line
        delay_us = round(round_trip_ms * 1000 / 4)  # a round trip crosses two cables twice
        if host is self.fs:
            delay_us += round(self._server_latency_ms * 1000 / 2)
        far = self._start_delay_line(program, host.name, delay_us)
        return [f"link set dev {far} netns {host.keeper.pid} name eth0"]

    def _start_delay_line(self, program: Path, port: str, delay_us: int) -> str:
        """Create the device `port` in the switch, and return the name of its other end."""
        far = f"{port}-far"
        command = [str(program), port, far, str(delay_us * self.dilation.factor)]
        process = self._switch.popen(command, stdout=subprocess.PIPE, on_core=self._on_switch_cores)
        self._cleanup.enter_context(process)
        self._cleanup.callback(process.kill)
        assert process.stdout is not None
        if process.stdout.readline() != b"ready\n":
            raise BoxUnavailable("the delay line did not start (see stderr)")
        return far

    def _script(self, host: Host) -> str:
        """The shell script that sets up a host's namespaces."""
        directory = shlex.quote(str(self.directory))
        prefixes = (Path(sys.prefix), Path(sys.base_prefix))
        kept = [self.directory, REPOSITORY, *(prefix.resolve() for prefix in prefixes)]
        return "\n".join(
            [
                "umask 022",
                UNMOUNT_OTHER_TESTS,
                f"echo {host.name} > /proc/sys/kernel/hostname",
                # A fixed algorithm keeps results comparable across machines. Every kernel allows
                # reno in a namespace, and at round trips this short cubic, the usual default, grows
                # its window as reno does (RFC 9438, 4.3).
                "echo reno > /proc/sys/net/ipv4/tcp_congestion_control",
                "ip link set dev lo up",
                *private_directories(kept),
                f"mount --bind {directory}/etc_hosts /etc/hosts",
                f"mount -t tmpfs -o mode=755 hosts {directory}/hosts",
                f"mkdir -p {directory}/hosts/{host.name}/disk",
                f"mount -t tmpfs -o mode=1777,size={self._disk_mib}m disk"
                f" {directory}/hosts/{host.name}/disk",
            ]
        )
