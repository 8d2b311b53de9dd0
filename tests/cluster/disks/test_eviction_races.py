"""Many processes use cached files while the daemon evicts constantly.

python -m pytest tests/cluster/disks/test_eviction_races.py --races 10000 -s
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections import Counter
from pathlib import Path
from random import Random

import pytest

from swarmcache.store.room.space import UNCOUNTED_MAX_BYTES
from tests.support.disk_helpers import REPOSITORY
from tests.support.local_daemons import LocalDaemons
from tests.support.loop_disks import loop_disk

SOURCES = 40
FIT = 12  # files that fit in the cache, so that most requests need an eviction
SIZE_BYTES = 256 * 1024
READERS = 5
MIN_AGE_S = 0.05


@pytest.mark.box
@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("kind", ["ext4", "xfs"])
def test_eviction_never_removes_or_swaps_a_file_in_use(
    root: Path, kind: str, request: pytest.FixtureRequest
) -> None:
    races = request.config.getoption("--races")
    sources = [root.parent / f"{number}.dat" for number in range(SOURCES)]
    for number, source in enumerate(sources):
        source.write_bytes(Random(number).randbytes(SIZE_BYTES + number))
    settings = f"""
        [cache]
        min_free = "0%"
        max_usage = "{UNCOUNTED_MAX_BYTES + FIT * (SIZE_BYTES + 5 * 4096)}B"
        min_age = "{MIN_AGE_S * 1000:.0f}ms"
    """
    with loop_disk(root.parent, kind, 320) as disk, LocalDaemons(root.parent) as local:
        local.start_tracker()
        node = local.start_daemon("a", settings, disk.path / "cache", forked=True)
        command = [sys.executable, "-m", "tests.support.racing_reader", str(node.socket)]
        readers = [
            subprocess.Popen(
                [*command, str(seed), str(races // READERS), str(MIN_AGE_S), *map(str, sources)],
                cwd=REPOSITORY,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                text=True,
            )
            for seed in range(READERS)
        ]
        happened: Counter[str] = Counter()
        said = ""
        for reader in readers:
            output, errors = reader.communicate()
            happened.update(json.loads(output) if reader.returncode == 0 else {})
            said += errors
        assert said == ""
        assert node.status()["node"]["disk"]["file_count"] <= FIT + 1
        daemon_said = node.said()

    print(kind, dict(sorted(happened.items())))
    assert "Traceback" not in daemon_said
    # Every kind of use was exercised.
    assert happened["fetched"] > 2 * FIT
    for way in ("hit", "opened", "mapped", "held", "claimed", "gone after min_age"):
        assert happened[way] > 0, way
