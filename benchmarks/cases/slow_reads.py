"""One node reads a cold file from a server with latency: ``get`` beside ``dd`` and parallel ``dd``.

The server is ``slowfs.c``, mounted with 15 MiB of read-ahead as tuned NFS clients are. All three
methods use that mount, take turns, read a new file in each run and write to tmpfs.
"""

from __future__ import annotations

import filecmp
import os
import tempfile
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path

from benchmarks.tools.local_cluster import LocalCluster, console_script, run_timed
from benchmarks.tools.report import Figure, Options, Spread
from benchmarks.tools.used_memory import leave_memory
from testbed.slow_server import SlowServer

MIB = 1 << 20
SIZE_MIB = 1024
QUICK_SIZE_MIB = 8
LATENCIES_MS = (0.5, 20.0)
READ_AHEAD_KIB = 15 * 1024
READERS = 8
RUNS = 3
RATIO_MIN = 0.85
BASELINES = {"dd": 1, f"{READERS} parallel dd": READERS}
# Arguments: source, target, MiB per reader, and the first MiB of each reader.
_DD = """from=$0 to=$1 count=$2; shift 2
for at; do dd if="$from" of="$to" bs=1M skip=$at seek=$at count=$count conv=notrunc status=none &
done; wait"""


def measure(options: Options) -> list[Figure]:
    """Throughput at each latency, beside each baseline."""
    size_mib = options.size_mib or (QUICK_SIZE_MIB if options.quick else SIZE_MIB)
    figures = []
    for latency_ms in LATENCIES_MS[: 1 if options.quick else None]:
        with ExitStack() as stack:
            disk, memory = (
                Path(stack.enter_context(tempfile.TemporaryDirectory("", "swarmcache-", parent)))
                for parent in (None, "/dev/shm")
            )
            server = SlowServer(disk, round(latency_ms * 1000), stack)
            runs = options.choose_runs(RUNS)
            rates = server.add_host().submit(_rates, server, memory, size_mib, runs).result()
        ours = rates.pop("get")
        for name, rate in rates.items():
            target = f"ratio >= {RATIO_MIN}", ours.median >= RATIO_MIN * rate.median
            what = f"cold read of {size_mib} MiB at {latency_ms:g} ms per read"
            figures.append(Figure(what, ours, "MB/s", name, rate, *target))
    return figures


def _rates(server: SlowServer, memory: Path, size_mib: int, runs: int) -> dict[str, Spread]:
    """MB/s by method. Runs in the mount namespace of one of the server's hosts."""
    device = server.mount_point.stat().st_dev
    bdi = Path(f"/sys/class/bdi/{os.major(device)}:{os.minor(device)}")  # of this mount only
    (bdi / "read_ahead_kb").write_text(str(READ_AHEAD_KIB))
    original = server.backing / "original"
    with original.open("wb") as file:
        file.writelines(os.urandom(MIB) for _ in range(size_mib))
        os.fsync(file.fileno())
    rates = defaultdict(list)
    with LocalCluster(memory) as cluster:
        (node,) = cluster.nodes
        for run in range(runs):
            for method in ("get", *BASELINES):
                # The mount treats each name as a file of its own, with an empty page cache.
                source = server.mount_point / f"{method} {run}"
                os.link(original, server.backing / source.name)
                leave_memory(memory, 2 * size_mib * MIB)  # the copy and the page cache
                if method == "get":
                    copy, elapsed_s = node.get(source)
                else:
                    copy = memory / "copy"
                    elapsed_s = _dd_s(source, copy, size_mib, BASELINES[method])
                if not filecmp.cmp(original, copy, shallow=False):
                    raise ChildProcessError(f"{method} made a corrupt copy")
                remove = (console_script(memory), "rm") if method == "get" else ("rm",)
                run_timed([*remove, copy], node.socket)
                with source.open("rb") as read:
                    os.posix_fadvise(read.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                rates[method].append(size_mib * MIB / 1e6 / elapsed_s)
    return {method: Spread.of(values) for method, values in rates.items()}


def _dd_s(source: Path, target: Path, size_mib: int, readers: int) -> float:
    part_mib = -(-size_mib // readers)
    starts = map(str, range(0, size_mib, part_mib))
    return run_timed(["sh", "-c", _DD, source, target, str(part_mib), *starts])[1]
