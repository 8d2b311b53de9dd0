"""One feature's file server, input and daemons, and what a script costs there."""

from __future__ import annotations

import os
import subprocess
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from benchmarks.cases.features.table import CPU, READ, SENT, TIME, Feature, Input
from benchmarks.tools.datasets import SETTLE_S, Dataset
from benchmarks.tools.local_cluster import LocalCluster, Node
from benchmarks.tools.processes import descendants_cpu_s, descendants_read_bytes
from testbed.slow_server import SlowServer

LATENCY_US = 1000
# The daemons are idle once they use less than this share of a core for this long.
IDLE_SHARE, IDLE_S = 0.016, 0.5
BUSY_MAX_S = 60.0

Cost = dict[str, float]  # by the name of the figure


class Site:
    """All files are in memory. If ``is_slow``, the file server has latency during ``cost``."""

    def __init__(
        self, command: Path, feature: Feature, size: Input, stack: ExitStack, *, is_slow: bool
    ) -> None:
        self._feature, self._size = feature, size
        top = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="swarmcache-")))
        top.chmod(0o755)
        local, backing = _tmpfs(top / "local", stack), _tmpfs(top / "server", stack)

        self._server = SlowServer(backing, 0, stack, writable=True) if is_slow else None
        if self._server:
            backing, remote = self._server.backing, self._server.mount_point
            self._host = self._server.add_host()
        else:
            remote = backing
            self._host = stack.enter_context(ThreadPoolExecutor(1))

        source, target = (local, remote) if feature.writes else (remote, local)
        original = (local if feature.writes else backing) / "data"
        self._dataset = Dataset.of_classes(original, *size)
        files = [source / path.relative_to(original.parent) for path in original.glob("*/*")]
        original.with_suffix(".bundle").write_text("".join(f"{file}\n" for file in sorted(files)))

        self._nodes = self._start_daemons(command, local, stack)
        sockets = [node.socket for node in self._nodes] or [local / "none.sock"]
        self._printed = local / "printed"
        self._variables = {
            "PATH": f"{command.parent}:{os.defpath}",
            "HOME": local,
            "SWARMCACHE_SOCKET": sockets[0],
            "NEW_NODE": sockets[-1],
            "D": source / "data",
            "F": min(files),
            "ORIGINAL": original,
            "OUT": target / "out",
            "COPY": target / "copy",
            "PRINTED": self._printed,
        }
        self.run(f"mkdir $OUT $COPY; {feature.setup}")
        time.sleep(SETTLE_S)

    def _start_daemons(self, command: Path, local: Path, stack: ExitStack) -> list[Node]:
        if not self._feature.daemons:
            return []
        cluster = LocalCluster(local, self._feature.daemons, command=command)
        cluster.place(1).mkdir(0o755)  # other users must reach it
        return self._host.submit(stack.enter_context, cluster).result().nodes

    def prepare(self) -> None:
        """Bring about the state in which a run begins."""
        feature = self._feature
        self.run(f"{feature.reset}\ntrue")  # there may be nothing to remove

        if feature.rewrites_every:
            self._dataset.rewrite(feature.rewrites_every)
        for _ in range(feature.adds_files):
            path = max(self._dataset.path.iterdir()) / os.urandom(8).hex()
            path.write_bytes(os.urandom(self._size.file_bytes))

        if feature.rewrites_every or feature.adds_files:
            time.sleep(SETTLE_S)
        self._wait_until_idle()

    def cost(self, script: str, *, uses_daemons: bool) -> Cost:
        """What a script costs. Only the time ends with it, and not when the daemons are idle."""
        if self._server:
            self._server.drop_caches()
            self._server.set_latency(LATENCY_US)

        sent_bytes = self._sent_bytes()
        read_bytes, cpu_s = descendants_read_bytes(), descendants_cpu_s()
        began_s = time.monotonic()
        self.run(f"exec >{self._printed if uses_daemons else os.devnull}\n{script}")
        elapsed_s = time.monotonic() - began_s

        if uses_daemons:
            self._wait_until_idle()
        cpu_s, read_bytes = descendants_cpu_s() - cpu_s, descendants_read_bytes() - read_bytes
        sent_percent = 100 * (self._sent_bytes() - sent_bytes) / self._dataset.size_bytes

        if self._server:
            self._server.set_latency(0)
        return {CPU: cpu_s, READ: read_bytes / 1e6, SENT: sent_percent, TIME: elapsed_s}

    def run(self, script: str) -> None:
        """Raises ChildProcessError if the script fails."""
        done = self._host.submit(
            subprocess.run,
            ["bash", "-c", script],
            cwd=self._printed.parent,
            env={name: str(value) for name, value in self._variables.items()},
            stdin=subprocess.DEVNULL,
            capture_output=True,
        ).result()
        if done.returncode or b"using the original" in done.stderr:
            raise ChildProcessError(f"{script}: {os.fsdecode((done.stdout + done.stderr)[-2000:])}")

    def _sent_bytes(self) -> int:
        return sum(node.read_bytes() for node in self._nodes)

    def _wait_until_idle(self) -> None:
        for _ in range(round(BUSY_MAX_S / IDLE_S)):
            before_s = descendants_cpu_s()
            time.sleep(IDLE_S)
            if descendants_cpu_s() - before_s < IDLE_SHARE * IDLE_S:
                return
        raise TimeoutError(f"the daemons are still busy after {BUSY_MAX_S:g} s")


def _tmpfs(path: Path, stack: ExitStack) -> Path:
    path.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "nr_inodes=0,mode=755", "none", path], check=True)
    stack.callback(subprocess.check_call, ["umount", "--lazy", path])
    return path
