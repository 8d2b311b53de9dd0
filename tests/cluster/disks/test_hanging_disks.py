"""A daemon with two real disks, one of which hangs for a while."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from testbed.box import wait_until
from tests.support.hanging_disks import HangingDisk, hanging_disk
from tests.support.loop_disks import loop_disk
from tests.support.store.real_disks import MIB, PATIENCE_S, Setting, finish

pytestmark = [pytest.mark.box, pytest.mark.slow]

SIZE_MIB = 320


@pytest.fixture
def here(root: Path) -> Iterator[Setting]:
    """A setting whose first disk can hang."""
    with (
        hanging_disk(root, SIZE_MIB) as first,
        loop_disk(root, "ext4", SIZE_MIB) as sound,
        ExitStack() as started,
    ):
        yield Setting(root, [first, sound], started)


def forget_files(here: Setting) -> None:
    """Drop the first disk's copies from the page cache."""
    for path in here.roots[0].glob(".swarmcache/objects/*/*"):
        with path.open("rb") as file:
            os.fsync(file)
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


@contextmanager
def hanging(here: Setting) -> Iterator[None]:
    """Make the first disk hang during the block. Cached pages stay readable."""
    disk = here.disks[0]
    assert isinstance(disk, HangingDisk)
    disk.hang()
    try:
        yield
    finally:
        disk.answer()


def test_a_hung_disk_affects_only_its_own_files_until_it_recovers(here: Setting) -> None:
    node = here.node("node", here.roots, "SWARMCACHE_TRANSFER__UPLOADS_MAX=2")
    peer = here.node("peer", [here.place / "peer cache"])
    files = [here.file(f"{i}/f", 8 * MIB) for i in range(8)]
    disks = [here.disk_of(path) for path in node.get(*files)]
    wait_until(lambda: node.replicas() == 8, PATIENCE_S, "eight replicas")
    forget_files(here)
    on_hanging, on_sound = (
        [file for file, disk in zip(files, disks, strict=True) if disk == number]
        for number in (0, 1)
    )
    with hanging(here):
        asked = [peer.getting(file) for file in on_hanging]  # more than the upload slots
        node.wait_until_lost()
        before = sum(peer.status()["node"]["received_bytes"].values())
        peer.get(*on_sound)
        received_bytes = sum(peer.status()["node"]["received_bytes"].values()) - before
        assert received_bytes >= len(on_sound) * 8 * MIB
        for file, getting in zip(on_hanging, asked, strict=True):
            finish(getting, file)
        assert [here.disk_of(path) for path in node.get(*files)] == [1] * 8
        assert "has not answered" in node.only_error()

    node.wait_for(lambda status: not any(d["lost"] for d in status["node"]["directories"]), "it")
    assert node.status()["node"]["disk"]["file_count"] == 8 + len(on_hanging)
    assert {here.disk_of(path) for path in node.get(*files)} <= {0, 1}
    node.stop()


@pytest.mark.parametrize("disks", [2, 1])
def test_a_daemon_starts_without_a_hung_disk_and_adds_it_on_recovery(
    here: Setting, disks: int
) -> None:
    before = here.node("before", here.roots[:1])
    files = [here.file(f"{i}/f", MIB) for i in range(4)]
    before.get(*files)
    before.stop()
    here.disks[0].unmount()
    here.disks[0].mount()  # empties its page cache
    with hanging(here):
        node = here.node("node", here.roots[:disks])
        assert {here.disk_of(path) for path in node.get(*files)} == {1 if disks == 2 else -1}
        assert "has not answered" in node.only_error()

    # The disk's files count again, as do those fetched to the other disk meanwhile.
    node.wait_for(lambda status: status["node"]["disk"]["file_count"] == 4 * disks, "it")
    wait_until(lambda: node.replicas() == 4, PATIENCE_S, "the replicas on it")
    assert all(here.disk_of(path) >= 0 for path in node.get(*files))
    node.stop()


def test_a_daemon_with_a_hung_disk_exits_and_its_successor_uses_the_others(
    here: Setting,
) -> None:
    node = here.node("node", here.roots)
    files = [here.file(f"{i}/f", 8 * MIB) for i in range(4)]
    # One at a time: concurrent files could all go to the disk with the most free space.
    paths = [path for file in files for path in node.get(file)]
    forget_files(here)
    with hanging(here):
        node.wait_until_lost()
        process = node.program.process
        process.send_signal(signal.SIGTERM)

        # Threads blocked on the disk cannot be killed, but they do not block the next daemon.
        status = Path(f"/proc/{process.pid}/status")
        wait_until(lambda: "State:\tZ" in status.read_text(), PATIENCE_S, "the end of the daemon")
        following = here.node("following", here.roots[1:])
        on_sound = {path for path in paths if here.disk_of(path) == 1}
        assert on_sound
        assert on_sound <= {*following.get(*files)}
    assert node.program.end() == ""
