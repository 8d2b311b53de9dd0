"""Two network namespaces joined by a link with MTU 1500 and a chosen round trip. Needs root.

Loopback has 64 KiB segments and no delay, which hides every limit on the bytes in flight. Here
``delayline.c`` passes the frames between two tap devices, so the kernel needs no netem.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

DEVICE = "link0"


def missing() -> list[str]:
    """What this machine lacks to build the link."""
    lacks = [tool for tool in ("cc", "ip", "nsenter", "unshare") if shutil.which(tool) is None]
    lacks += [] if os.path.exists("/dev/net/tun") else ["/dev/net/tun"]
    return lacks + ([] if os.geteuid() == 0 else ["root"])


@contextmanager
def running(command: Sequence[str | Path]) -> Iterator[subprocess.Popen[str]]:
    """Start a program, wait until it prints "ready", and terminate it after the block."""
    pipe = subprocess.PIPE
    process = subprocess.Popen(
        command, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, text=True
    )
    try:
        assert process.stdout is not None
        for line in process.stdout:
            if "ready" in line.split():
                break
            sys.stderr.write(line)
        else:
            raise ChildProcessError(f"{command} ended before it was ready")
        yield process
    finally:
        process.terminate()
        sys.stderr.write(process.communicate()[0])


@dataclass(frozen=True, slots=True)
class Host:
    """The network namespace of the process ``pid``."""

    pid: int
    address: str

    def command(self, *arguments: str | Path) -> list[str | Path]:
        """The command line that runs ``arguments`` on this host."""
        return ["nsenter", f"--net=/proc/{self.pid}/ns/net", *arguments]

    def ip(self, arguments: str) -> None:
        """Run ``ip`` on this host."""
        subprocess.run(self.command("ip", *arguments.split()), check=True)

    def received_bytes(self) -> int:
        """The bytes that have arrived over the link."""
        devices = Path(f"/proc/{self.pid}/net/dev").read_text()
        return int(devices.partition(f"{DEVICE}:")[2].split()[0])


@contextmanager
def host(address: str) -> Iterator[Host]:
    """A new namespace in which ``address`` exists with or without a link."""
    with running(["unshare", "--net", "sh", "-c", "echo ready; exec cat"]) as process:
        new = Host(process.pid, address)
        new.ip("link set lo up")
        new.ip(f"address add {address}/32 dev lo")
        yield new


@contextmanager
def link(near: Host, far: Host, round_trip_ms: float, directory: Path) -> Iterator[None]:
    """Join two hosts until the end of the block. The delay line is compiled in ``directory``."""
    program = directory / "delayline"
    if not program.exists():
        source = Path(__file__).with_name("delayline.c")
        subprocess.run(["cc", "-O2", "-o", program, source], check=True)
    with running(near.command(program, DEVICE, "far", str(round(round_trip_ms * 500)))):
        near.ip(f"link set far netns {far.pid} name {DEVICE}")
        for end, other in ((near, far), (far, near)):
            # The default queue of 1,000 frames would drop what a fast sender bursts.
            end.ip(f"link set {DEVICE} mtu 1500 txqueuelen 10000 up")
            end.ip(f"route add {other.address} dev {DEVICE} src {end.address}")
        yield
