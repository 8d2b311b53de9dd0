"""``python -m simulations.compiled ARGUMENTS``: run a simulation compiled with mypyc.

It takes the arguments of ``python -m simulations``, except ``planted_bugs``, which patches source.
The trace is the same and the CPU time about half. Both packages are copied to ``build/`` and their
hot modules compiled there, which takes about seven CPU-minutes after each change.

Needs the development dependencies, a C compiler and Python's headers. jemalloc (Debian:
libjemalloc2) saves another fifth of the time.

Invariant: a compiled copy is never stale, because it is named after the digest of the sources.
"""

from __future__ import annotations

import fcntl
import os
import re
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Sequence
from ctypes.util import find_library
from pathlib import Path

from blake3 import blake3

ROOT = Path(__file__).parent.parent
PACKAGES = ("swarmcache", "simulations")
MODULES = (
    "swarmcache/engine/logic/node/torrenting/chunk_picker.py",
    "swarmcache/chunks.py",
    "swarmcache/engine/logic/groups.py",
    "swarmcache/engine/logic/node/torrenting/download.py",
    "swarmcache/engine/logic/node/torrenting/announcements.py",
    "swarmcache/engine/logic/node/torrenting/availability.py",
    "swarmcache/engine/logic/node/torrenting/peer_view.py",
    "swarmcache/engine/logic/node/torrenting/pickers.py",
    "swarmcache/engine/logic/node/torrenting/pace.py",
    "swarmcache/engine/logic/node/torrenting/window.py",
    "swarmcache/engine/logic/node/torrenting/open_members.py",
    "swarmcache/engine/logic/node/fetching.py",
    "swarmcache/membership/logic/gossip/state.py",
    "swarmcache/membership/logic/gossip/anti_entropy.py",
    "swarmcache/membership/logic/gossip/suspicion.py",
    "swarmcache/membership/logic/gossip/events.py",
    "swarmcache/membership/logic/gossip/payloads.py",
    "swarmcache/membership/logic/gossip/members.py",
    "swarmcache/membership/logic/gossip/sender.py",
    "swarmcache/membership/logic/gossip/failure_detector.py",
    "swarmcache/membership/logic/gossip/records.py",
    "swarmcache/membership/logic/gossip/broadcast.py",
    "swarmcache/membership/logic/gossip/view.py",
    "swarmcache/engine/logic/node/batches.py",
    "swarmcache/engine/logic/node/events.py",
    "swarmcache/engine/logic/node/torrenting/pipelines.py",
    "swarmcache/engine/logic/node/leases.py",
    "swarmcache/engine/logic/node/torrenting/partners.py",
    "swarmcache/engine/logic/node/tracker_queries.py",
    "swarmcache/engine/logic/node/torrenting/seeding.py",
    "swarmcache/engine/logic/node/session.py",
    "swarmcache/engine/logic/node/state.py",
    "swarmcache/engine/logic/node/downloads.py",
    "swarmcache/engine/logic/node/batched_files.py",
    "swarmcache/engine/logic/node/reads.py",
    "swarmcache/engine/logic/node/disk_events.py",
    "swarmcache/engine/logic/node/torrents.py",
    "swarmcache/engine/logic/node/pending_io.py",
    "swarmcache/engine/logic/node/writes.py",
    "swarmcache/engine/logic/timers.py",
    "swarmcache/engine/logic/node/torrenting/upload_slots.py",
    "simulations/engine/clocks.py",
    "simulations/model/cluster.py",
    "simulations/scenarios/baselines.py",
    "simulations/model/control_plane.py",
    "simulations/model/disks.py",
    "simulations/engine/event_queue.py",
    "simulations/model/file_server.py",
    "simulations/gossip/cluster.py",
    "simulations/engine/network.py",
    "simulations/model/nodes.py",
    "simulations/model/pack_readers.py",
    "simulations/model/runtime.py",
    "simulations/model/source_reads.py",
    "simulations/model/trace.py",
    "simulations/model/transfers.py",
    "simulations/model/wires.py",
    "simulations/model/writers.py",
)


def main(arguments: Sequence[str]) -> int:
    """Compile if necessary, then run. Returns the simulator's exit status, or 2 without a
    compiler."""
    if problem := missing():
        print(f"simulations: cannot compile: {problem}", file=sys.stderr)
        return 2
    copy = compiled_copy(ROOT / "build")
    # Without -P the packages in the working directory would be found first.
    command = [sys.executable, "-P", "-m", "simulations", *arguments]
    return subprocess.run(command, env=environment(copy) | huge_pages(), check=False).returncode


def missing() -> str | None:
    """The missing prerequisite for compiling, or None."""
    if shutil.which("cc") is None:
        return "no C compiler"
    if not Path(sysconfig.get_path("include"), "Python.h").exists():
        return "no header files of Python (on Debian: python3-dev)"
    return None


def compiled_copy(
    below: Path, modules: Sequence[str] = MODULES, *, optimization: str = "2"
) -> Path:
    """Build or reuse the compiled copy of both packages, and return its directory.

    Prints the compiler's output and raises CalledProcessError on failure.
    """
    copy = below / f"simulations-{_digest(modules, optimization)}"
    below.mkdir(exist_ok=True)
    with open(below / "simulations.lock", "w") as lock:  # against concurrent builds
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not copy.exists():
            beside = copy.with_suffix(".unfinished")
            shutil.rmtree(beside, ignore_errors=True)
            _compile(beside, modules, optimization)
            beside.rename(copy)
    return copy


def _compile(copy: Path, modules: Sequence[str], optimization: str) -> None:
    for package in PACKAGES:
        ignore = shutil.ignore_patterns("__pycache__")
        shutil.copytree(ROOT / package, copy / package, ignore=ignore)
    for module in modules:
        _adapt_for_mypyc(copy / module)
    compiling = subprocess.run(
        [sys.executable, "-P", "-m", "mypyc", *modules],
        cwd=copy,
        env=environment(copy) | {"MYPYC_OPT_LEVEL": optimization, "MYPYC_DEBUG_LEVEL": "0"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    if compiling.returncode:
        print(compiling.stdout, file=sys.stderr)
        compiling.check_returncode()


def environment(copy: Path) -> dict[str, str]:
    """An environment in which Python imports the packages from this directory."""
    return os.environ | {"PYTHONPATH": str(copy)}


def huge_pages() -> dict[str, str]:
    """Environment variables that put Python's heap in 2 MiB pages, if jemalloc is installed.

    They avoid TLB misses: a run of 1,000 nodes takes 41 s of CPU time instead of 50.
    """
    jemalloc = find_library("jemalloc")
    if jemalloc is None:
        return {}
    return {
        "LD_PRELOAD": jemalloc,
        "PYTHONMALLOC": "malloc",
        "MALLOC_CONF": "thp:always,metadata_thp:always",
    }


def _adapt_for_mypyc(module: Path) -> None:
    """Rewrite a module so that mypyc avoids lookups by name.

    ``slots=True`` creates a second class with slow attributes, and compiled classes have a fixed
    layout anyway. A ``Struct`` would stay an interpreted class, so it becomes a dataclass. Numeric
    constants become ``Final``.
    """
    text = re.sub(r", slots=True|slots=True(, )?", "", module.read_text())
    text = re.sub(r"from msgspec import Struct\b", "from dataclasses import dataclass", text)
    text = text.replace("from msgspec.structs import replace", "from dataclasses import replace")
    text = re.sub(r"^class (\w+)\(Struct\):", r"@dataclass\nclass \1:", text, flags=re.M)
    text, count = re.subn(
        r"^(_?[A-Z][A-Z0-9_]*) = (?=[-\d(A-Z])", r"\1: Final = ", text, flags=re.M
    )
    if count:
        future = "from __future__ import annotations\n"
        text = text.replace(future, f"{future}from typing import Final\n", 1)
    module.write_text(text)


def _digest(modules: Sequence[str], optimization: str) -> str:
    """A digest of all inputs of the compiled copy."""
    hasher = blake3(repr((sys.version, modules, optimization)).encode())
    for package in PACKAGES:
        for path in sorted((ROOT / package).rglob("*.py")):
            hasher.update(repr((str(path.relative_to(ROOT)), path.read_bytes())).encode())
    return hasher.hexdigest()[:16]


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
