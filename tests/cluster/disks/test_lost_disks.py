"""A real daemon with several real disks, one of which fails."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from swarmcache.errors import DiskFailed
from swarmcache.tools.demo import processes
from testbed.box import wait_until
from testbed.fork_server import forking_in
from tests.support.disk_helpers import ME, a_file, open_cache, publish
from tests.support.loop_disks import LoopDisk, loop_disk
from tests.support.store.real_disks import LOSS, MIB, PATIENCE_S, SIZES_MIB, finish, setting

pytestmark = [pytest.mark.box, pytest.mark.slow]


@pytest.fixture(scope="module", autouse=True)
def _forked_servers() -> Iterator[None]:
    with forking_in(processes, [sys.executable, "-m", "swarmcache"]):
        yield


@pytest.fixture
def place(root: Path) -> Path:
    """A directory on a real disk."""
    root.mkdir()
    return root


def test_files_spread_over_two_disks_and_those_of_one_directory_stay_together(place: Path) -> None:
    with setting(place, ["ext4", "xfs"]) as here:
        node = here.node("node", here.roots)
        files = [here.file(f"{i}/{j}", 4 * MIB) for i in range(6) for j in range(3)]
        paths = node.get(*files)

        disks = [here.disk_of(path) for path in paths]
        assert set(disks) == {0, 1}
        assert all(len(set(disks[i : i + 3])) == 1 for i in range(0, 18, 3)), disks
        assert abs(disks.count(0) - 9) <= 6
        shown = node.status()["node"]
        assert [each["path"] for each in shown["directories"]] == [str(r) for r in here.roots]
        for field in ("capacity_bytes", "used_bytes", "file_count"):
            assert shown["disk"][field] == sum(d["disk"][field] for d in shown["directories"])
        assert node.get(*files) == paths
        assert node.errors() == []


def test_the_copy_of_a_deep_directory_is_on_one_disk(place: Path) -> None:
    with setting(place, ["ext4", "xfs"]) as here:
        node = here.node("node", here.roots)
        for i in range(4):
            for name in ("f", "deep/f", "deep/deeper/f"):
                here.file(f"tree/{i}/{name}", 4 * MIB)
        getting = node.getting(here.sources / "tree")
        output, reasons = getting.communicate(timeout=PATIENCE_S)

        tree = Path(output.decode().removesuffix("\n"))
        assert here.disk_of(tree) >= 0, reasons
        for source in (here.sources / "tree").rglob("f"):
            copy = tree / source.relative_to(here.sources / "tree")
            assert copy.read_bytes() == source.read_bytes()
        node.get(here.file("single/f", MIB))
        used = [each["disk"]["used_bytes"] > 0 for each in node.status()["node"]["directories"]]
        assert used == [True, True], "the rest of the room is used as well"


# Only the last three differ in more than the file system type.
WAYS: list[tuple[str, Callable[[LoopDisk], None]]] = [
    ("ext4", LoopDisk.shut_down),
    ("ext4", LoopDisk.unmount),
    ("xfs", LoopDisk.shut_down),
    ("ext4", LoopDisk.make_read_only),
    ("xfs", LoopDisk.unmount),
]


@pytest.mark.parametrize(("kind", "lose"), WAYS)
def test_a_lost_disk_affects_only_its_own_files(
    place: Path, kind: str, lose: Callable[[LoopDisk], None]
) -> None:
    with setting(place, [kind, "ext4"]) as here:
        holder = here.node("holder", [place / "holder cache"])
        node = here.node("node", here.roots)
        files = [here.file(f"{i}/f", 8 * MIB) for i in range(6)]
        holder.get(*files)
        disks = [here.disk_of(path) for path in node.get(*files)]
        assert set(disks) == {0, 1}
        wait_until(lambda: node.replicas() == 6, PATIENCE_S, "six replicas")

        lose(here.disks[0])
        if lose is LoopDisk.make_read_only:  # readable copies are served until that is noticed
            node.wait_until_lost()

        # The lost disk's files are fetched from peers onto the other disk.
        assert [here.disk_of(path) for path in node.get(*files)] == [1] * 6
        wait_until(lambda: node.replicas() == 6, PATIENCE_S, "six replicas again")
        message = node.only_error()
        assert f"{LOSS} {here.roots[0]}: " in message
        lost, rest = sorted(node.status()["node"]["directories"], key=lambda each: not each["lost"])
        assert (lost["path"], rest["path"]) == tuple(map(str, here.roots))
        assert rest["disk"]["file_count"] == 6
        if lose is LoopDisk.unmount:  # once is enough, since it takes a heartbeat
            node.wait_for(
                lambda status: any(each["disks_lost"] for each in status["cluster"]["nodes"]),
                "the tracker to list the lost disk",
            )
        if lose is LoopDisk.unmount:
            assert list(here.disks[0].path.iterdir()) == [], "written below the mount point"
        node.stop()


@pytest.mark.parametrize(("kind", "lose"), WAYS[2:])
def test_a_download_to_a_lost_disk_continues_on_another(
    place: Path, kind: str, lose: Callable[[LoopDisk], None]
) -> None:
    with setting(place, [kind, "ext4"]) as here:
        file = here.file("big", 24 * MIB)
        here.node("holder", [place / "holder cache"]).get(file)
        slow = "SWARMCACHE_TRANSFER__DOWNLOAD_RATE_MAX=12MiB"
        node = here.node("node", here.roots, slow)
        (here.disks[1].path / "ballast").write_bytes(bytes(60 * MIB))  # so the other is chosen
        getting = node.getting(file)

        def half(status: dict[str, Any]) -> bool:
            done = [int(each["done_bytes"]) for each in status["node"]["downloads"]]
            return sum(done) >= 6 * MIB

        node.wait_for(half, "a part of the file")
        before = [each["disk"]["used_bytes"] > 0 for each in node.status()["node"]["directories"]]
        lose(here.disks[0])
        [path] = finish(getting, file)

        assert before == [True, False]
        assert here.disk_of(path) == 1
        message = node.only_error()
        assert LOSS in message
        node.stop()


def test_lost_replicas_are_reported_to_the_tracker_without_a_request(place: Path) -> None:
    with setting(place, ["ext4", "xfs"]) as here:
        node = here.node("node", here.roots)
        files = [here.file(f"{i}/f", 8 * MIB) for i in range(4)]
        disks = [here.disk_of(path) for path in node.get(*files)]
        here.disks[1].shut_down()

        wait_until(lambda: node.replicas() == disks.count(0), PATIENCE_S, "fewer replicas")
        assert node.status()["node"]["disk"]["file_count"] == disks.count(0)


def test_a_hit_that_needs_no_disk_access_notices_a_shut_down_disk(place: Path) -> None:
    with loop_disk(place, "ext4", SIZES_MIB["ext4"]) as disk:
        cache = open_cache(disk.path / "cache")
        version, data = a_file(1000)
        publish(cache, version, data)
        assert cache.lookups.lookup(version, ME)  # the index's pages are now in memory
        disk.shut_down()

        try:
            with pytest.raises(DiskFailed):
                cache.lookups.lookup(version, ME)
        finally:
            with suppress(DiskFailed):  # it cannot save the time of last use
                cache.close()


def test_with_all_disks_lost_jobs_get_the_original_paths(place: Path) -> None:
    with setting(place, ["ext4", "xfs"]) as here:
        node = here.node("node", here.roots)
        files = [here.file(f"{i}/f", 8 * MIB) for i in range(4)]
        node.get(*files)
        here.disks[0].shut_down()
        here.disks[1].unmount()

        assert node.get(*files) == files
        assert len([line for line in node.errors() if LOSS in line]) == 2
        assert "none is left" in node.errors()[-1]
        getting = node.getting(files[0])
        _, reason = getting.communicate(timeout=PATIENCE_S)
        assert b"no cache directory is left" in reason
        node.stop()


@pytest.mark.parametrize(("kind", "lose"), WAYS[2:])
def test_a_repaired_disk_is_used_again_after_a_restart(
    place: Path, kind: str, lose: Callable[[LoopDisk], None]
) -> None:
    with setting(place, [kind, "xfs"]) as here:
        node = here.node("node", here.roots)
        files = [here.file(f"{i}/f", 8 * MIB) for i in range(4)]
        paths = node.get(*files)
        wait_until(lambda: node.replicas() == 4, PATIENCE_S, "four replicas")
        node.stop()
        node.start()
        assert node.get(*files) == paths
        lose(here.disks[0])
        node.wait_until_lost()
        node.stop()

        if lose is not LoopDisk.unmount:
            node.start()  # the disk is still broken: the other one serves
            assert node.get(files[0])
            assert len(node.errors()) == 1
            node.stop()
            here.disks[0].unmount()
        node.start()  # now the disk is absent
        message = node.only_error()
        assert f"{here.roots[0]} is not there: is its disk mounted?" in message
        node.stop()
        assert list(here.disks[0].path.iterdir()) == []
        here.disks[0].mount()
        node.start()

        assert node.errors() == []
        again = node.get(*files)
        assert all(here.disk_of(path) >= 0 for path in again)
        assert [p for p in paths if here.disk_of(p) == 1] == [
            p for p, was in zip(again, paths, strict=True) if here.disk_of(was) == 1
        ]
        node.stop()
