"""One machine of a box: its processes, its disk and its link."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from testbed.box.keeper import Keeper
from testbed.box.links import NETWORK, LinkEnd
from testbed.box.processes import Argument, Gate, Process, process_state
from testbed.box.waiting import START_TIMEOUT_S, wait_until
from testbed.dilation import REAL_TIME, Dilation
from testbed.dilation.tcp import tcp_script

NODES_MAX = 200


class Host:
    """One machine of the box. Made by `Box`.

    Attributes: `name`, also its hostname; `address` (IPv4, also known by name on every host);
    `disk`, a directory on a tmpfs of its own, at the same path inside the host and outside.
    From outside, that path is a symlink into the host: use it, but do not `resolve()` it.
    """

    def __init__(
        self,
        name: str,
        address: str,
        directory: Path,
        script: Callable[[Host], str],
        dilation: Dilation = REAL_TIME,
    ) -> None:
        self.name = name
        self.address = address
        self.directory = directory / "hosts" / name
        self.disk = self.directory / "disk"
        self.logs = directory / "logs" / name
        self.logs.mkdir(parents=True)
        self.directory.mkdir(parents=True)
        self.dilation = dilation
        self._on_core = dilation.add_host(name)
        self.keeper = Keeper("\n".join([*dilation.mount_lines(), script(self)]), whole_host=True)
        self.disk.symlink_to(f"/proc/{self.keeper.pid}/root{self.disk}")
        self._processes: list[Process] = []
        self._up: LinkEnd | None = None
        self._down: LinkEnd | None = None

    def __repr__(self) -> str:
        running = sum(process.returncode is None for process in self._processes)
        return f"<Host {self.name} {self.address}, {running} processes>"

    def plug_in(self, switch: Keeper, rate_mbit: float | None) -> None:
        """Bring up the link. Its other end is in the switch and is named after the host."""
        self.keeper.call(
            ["ip", "-batch", "-"],
            f"link set dev eth0 up addrgenmode none\naddr add {self.address}/16 dev eth0\n",
        )

        factor = self.dilation.factor
        self._up = LinkEnd(self.keeper, "eth0", rate_mbit, factor)
        self._down = LinkEnd(switch, self.name, rate_mbit, factor)
        if factor > 1:
            self.keeper.call(["sh", "-eu"], tcp_script(factor, NETWORK))

    # Processes

    def start(
        self,
        arguments: Sequence[Argument],
        *,
        env: Mapping[str, str] | None = None,
        uid: int = 0,
        directory: Path = Path("/"),
        log: str = "",
        gate: Gate | None = None,
        forked: bool = False,
        on_core: Sequence[str] = (),
    ) -> Process:
        """Start a process on this host, in a new session.

        `env` is added to this process' environment. `uid` is its user and group. `log` names its
        output files below `logs`; the default is the program's name. With a `gate`, the program
        starts when that is opened. `forked`: it comes from `fork_server.py`. `on_core`: a result of
        `Dilation.add_host`, to use that core instead of this host's.
        """
        command = [os.fsdecode(argument) for argument in arguments]
        stem = log or os.path.basename(command[0])
        path = self.logs / f"{len(self._processes):03d}-{stem}"
        with (
            open(path.with_name(path.name + ".out"), "wb") as out,
            open(path.with_name(path.name + ".err"), "wb") as err,
        ):
            popen = self.keeper.popen(
                gate.before(command) if gate else command,
                uid=uid,
                directory=directory,
                env={**os.environ, **(env or {})},
                stdout=out.fileno(),
                stderr=err.fileno(),
                forked=forked,
                on_core=on_core or self._on_core,
            )
        process = Process(popen, path, command)
        self._processes.append(process)
        return process

    def run(
        self,
        arguments: Sequence[Argument],
        *,
        timeout_s: float = 60.0,
        check: bool = True,
        env: Mapping[str, str] | None = None,
        uid: int = 0,
        directory: Path = Path("/"),
    ) -> subprocess.CompletedProcess[str]:
        """Run a program on this host and wait for it.

        Raises ChildProcessError if it fails and `check` is set. On a timeout, kills it and raises
        TimeoutError.
        """
        process = self.start(arguments, env=env, uid=uid, directory=directory)
        try:
            status = process.wait(timeout_s)
        finally:
            self.kill(process)
        if check and status != 0:
            raise ChildProcessError(f"{process!r} on {self.name}: {process.stderr[-2000:]}")
        return subprocess.CompletedProcess(process.command, status, process.stdout, process.stderr)

    def kill(self, process: Process) -> None:
        """`kill -9` of its process group, and wait until it is gone."""
        process.signal(signal.SIGKILL)
        process.wait(START_TIMEOUT_S)

    def stop(self, process: Process) -> None:
        """SIGSTOP to its process group, and wait until its leader has stopped."""
        process.signal(signal.SIGSTOP)
        wait_until(
            lambda: process_state(process.pid) in "TZ", START_TIMEOUT_S, f"{process!r} to stop"
        )

    def cont(self, process: Process) -> None:
        """SIGCONT to its process group."""
        process.signal(signal.SIGCONT)

    @contextmanager
    def hung_mount(self) -> Iterator[None]:
        """Stop this node's one sshfs process, so that its calls to the file server hang."""
        pids = []
        for name in Path(f"/proc/{self.keeper.pid}/root/proc").glob("[0-9]*/comm"):
            with suppress(OSError):  # that process has ended
                if name.read_bytes() == b"sshfs\n":
                    pids.append(name.parent.name)

        (pid,) = pids
        self.run(["sh", "-c", f"kill -STOP {pid}"])
        try:
            yield
        finally:
            self.run(["sh", "-c", f"kill -CONT {pid}"])

    # Link

    @property
    def up(self) -> LinkEnd:
        assert self._up is not None, f"{self.name} is not plugged in"
        return self._up

    @property
    def down(self) -> LinkEnd:
        assert self._down is not None, f"{self.name} is not plugged in"
        return self._down

    def shape(self, *, up_mbit: float | None, down_mbit: float | None) -> None:
        """Change the egress and ingress rates; None removes the limit."""
        self.up.shape(up_mbit)
        self.down.shape(down_mbit)

    def cut_off(self, *, up: bool = True, down: bool = True) -> None:
        """Partition the host by silently dropping packets. TCP connections survive a short one.

        `up` drops what the host sends, `down` what it receives.
        """
        if up:
            self.up.cut()
        if down:
            self.down.cut()

    def heal(self) -> None:
        """End the partition."""
        self.up.heal()
        self.down.heal()

    def bytes_sent(self) -> int:
        """Bytes that left through its link since the start, IP and Ethernet headers included."""
        return self.up.bytes_passed()

    def bytes_received(self) -> int:
        return self.down.bytes_passed()

    def bytes_sent_so_far(self) -> int:
        """A cheap approximation of `bytes_sent`, which starts two processes and slows a busy host
        if it is polled. An offloaded packet counts with one header (4 % less)."""
        return self._counter(8)

    def bytes_received_so_far(self) -> int:
        return self._counter(0)

    def _counter(self, column: int) -> int:
        for line in Path(f"/proc/{self.keeper.pid}/net/dev").read_text().splitlines():
            device, _, counters = line.partition(":")
            if device.strip() == "eth0":
                return int(counters.split()[column])
        raise LookupError(f"{self!r} has no eth0")

    # Teardown

    def end(self) -> None:
        """Kill the host's processes and free its namespaces."""
        self.keeper.terminate()
        # The keeper cannot exit until all processes of its namespace are reaped.
        for process in self._processes:
            process.wait(START_TIMEOUT_S)
        self.keeper.end()
