"""The time of a whole ``swarmcache get`` process for a cached file, with and without options.

The baseline, measured alternately, is ``python3 -c pass`` with the same interpreter.
"""

from __future__ import annotations

import sys
import tarfile
import tempfile
from pathlib import Path

from benchmarks.tools.local_cluster import LocalCluster, console_script, run_timed
from benchmarks.tools.report import Figure, Options, Spread, in_turns

PAIRS = 40
RATIO_MAX = 2.5
FILE_OPTIONS = "--timeout=60 -0 --no-progress --no-bundle --max-stale=10m --writable=*.db"


def measure(options: Options) -> list[Figure]:
    """One figure per kind of command line."""
    with (
        tempfile.TemporaryDirectory(prefix="swarmcache-bench-") as name,
        LocalCluster(Path(name)) as cluster,
    ):
        directory, socket = Path(name), cluster.nodes[0].socket
        file, bundle, archive = _make_sources(directory / "sources")
        config = directory / "client.toml"
        config.write_text(f'[daemon]\nsocket = "{socket}"\n')
        get: list[str | Path] = [console_script(directory), "get"]
        strict: list[str | Path] = [*get, "--strict", f"--socket={socket}"]
        cluster.nodes[0].get(file)  # fails unless the plain command caches it
        commands: dict[str, tuple[list[str | Path], Path | None]] = {
            "hit from the shell": ([*get, file], socket),
            "hit, eight options": ([*strict, *FILE_OPTIONS.split(), file], None),
            "hit, --config": ([*get, "--strict", "--config", config, file], None),
            "hit, --bundle": ([*strict, "--bundle", bundle], None),
            "hit, --extract": ([*strict, "--extract", archive], None),
            "hit, directory, --max-stale": ([*strict, "--max-stale=10m", file.parent], None),
        }
        pairs = options.choose_runs(PAIRS)
        return [_figure(label, *command, pairs) for label, command in commands.items()]


def _make_sources(directory: Path) -> tuple[Path, Path, Path]:
    """A file in a directory of its own, and a bundle and an archive of that file."""
    file, bundle, archive = directory / "data/file", directory / "list", directory / "data.tar"
    file.parent.mkdir(parents=True)
    file.write_bytes(b"cached")
    bundle.write_text(f"{file}\n")
    with tarfile.open(archive, "w") as tar:
        tar.add(file, file.name)
    return file, bundle, archive


def _figure(label: str, command: list[str | Path], socket: Path | None, pairs: int) -> Figure:
    def hit() -> float:
        return run_timed(command, socket)[1] * 1e3

    hit()  # the miss before the hits
    ours, theirs = map(Spread.of, in_turns(hit, _start_python, pairs))
    met = ours.median <= RATIO_MAX * theirs.median
    return Figure(label, ours, "ms", "python3 -c pass", theirs, f"ratio <= {RATIO_MAX}", met)


def _start_python() -> float:
    return run_timed([sys.executable, "-c", "pass"])[1] * 1e3
