"""Known faults of CacheManager that swarmcache must not have, where no other test covers them."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.local_daemons import COMMAND, LocalDaemons, LocalNode


@pytest.fixture
def local(tmp_path: Path) -> Iterator[LocalDaemons]:
    with LocalDaemons(tmp_path) as local:
        local.start_tracker()
        yield local


def cf(node: LocalNode, *words: str | Path) -> subprocess.CompletedProcess[str]:
    environment = {"SWARMCACHE_SOCKET": str(node.socket), "HOME": "/nowhere"}
    return subprocess.run(
        [*COMMAND, "cf", *words],
        capture_output=True,
        text=True,
        check=False,
        env=environment,
        timeout=60,
    )


@pytest.mark.slow
def test_a_reader_of_an_outdated_copy_keeps_its_data(local: LocalDaemons, tmp_path: Path) -> None:
    node = local.start_daemon()
    file = tmp_path / "file"
    file.write_text("what it was")
    former = Path(cf(node, file).stdout.removesuffix("\n"))
    with open(former) as reader:
        beside = tmp_path / "beside"
        beside.write_text("what it is now, and longer")
        os.replace(beside, file)

        done = cf(node, file)

        newer = Path(done.stdout.removesuffix("\n"))
        assert newer != file, done.stderr
        assert newer.read_text() == "what it is now, and longer"
        assert reader.read() == "what it was"


@pytest.mark.slow
def test_a_hit_needs_no_tracker(local: LocalDaemons, tmp_path: Path) -> None:
    node = local.start_daemon()
    file = tmp_path / "file"
    file.write_text("1")
    first = cf(node, file)
    assert local.tracker is not None
    local.tracker.kill()

    done = cf(node, file)

    assert (done.returncode, done.stdout) == (0, first.stdout)
    assert done.stderr.endswith("LOG: using existing file\n")


@pytest.mark.slow
def test_l_exits_1_if_any_file_is_missing(local: LocalDaemons, tmp_path: Path) -> None:
    node = local.start_daemon()
    file = tmp_path / "file"
    file.write_text("1")
    copy = cf(node, file).stdout.removesuffix("\n")

    good = cf(node, "-l", file)
    done = cf(node, "-l", tmp_path / "missing", file)

    assert good.returncode == 0
    assert re.fullmatch(rf"[^:]+:{re.escape(copy)}:1\n", good.stdout)
    assert (done.returncode, done.stdout) == (1, good.stdout)
    assert f"ERROR: file not found '{tmp_path}/missing'\n" in done.stderr
    assert done.stderr.endswith("LOG: 1 locations found\n")
