"""Opening a cache directory, and the checks that reject unsafe ones."""

from __future__ import annotations

import os
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from pathlib import Path

import pytest

from swarmcache.errors import CacheDirUnusable, DirectoryUnusable
from swarmcache.store.files.cache_root import INDEX_NAME, CacheRoot
from tests.support.disk_helpers import needs_root, open_cache
from tests.support.tools import installed


def test_a_symlink_as_cache_directory_is_refused(root: Path) -> None:
    (root.parent / "elsewhere").mkdir()
    root.symlink_to(root.parent / "elsewhere")
    with pytest.raises(CacheDirUnusable, match="symbolic link"):
        open_cache(root)
    assert os.listdir(root.parent / "elsewhere") == []


@pytest.mark.parametrize("mode", [0o777, 0o775, 0o1777])
def test_a_cache_directory_that_others_may_write_is_refused(root: Path, mode: int) -> None:
    root.mkdir()
    root.chmod(mode)
    with pytest.raises(DirectoryUnusable, match="chmod"):
        open_cache(root)
    root.chmod(0o700)
    open_cache(root).close()


@needs_root
def test_a_cache_directory_owned_by_another_user_is_refused(root: Path) -> None:
    root.mkdir()
    os.chown(root, 6001, 6001)
    with pytest.raises(
        DirectoryUnusable, match="belongs to uid 6001, but swarmcache runs as uid 0"
    ):
        open_cache(root)
    os.chown(root, 0, 0)
    (root / ".swarmcache").mkdir(mode=0o700)
    os.chown(root / ".swarmcache", 6001, 6001)
    with pytest.raises(
        DirectoryUnusable, match="belongs to uid 6001, but swarmcache runs as uid 0"
    ):
        open_cache(root)
    os.chown(root.parent, 6001, 6001)
    with pytest.raises(DirectoryUnusable, match="who could replace"):
        open_cache(root)


def test_a_cache_directory_below_a_world_writable_one_is_refused(root: Path) -> None:
    root.parent.chmod(0o777)
    with pytest.raises(DirectoryUnusable, match="is world-writable"):
        open_cache(root)
    root.parent.chmod(0o1777)
    open_cache(root).close()


@pytest.mark.parametrize("name", [".swarmcache", ".swarmcache/objects"])
def test_a_symlink_inside_the_cache_directory_is_refused(root: Path, name: str) -> None:
    open_cache(root).close()
    shutil.move(root / name, root.parent / "moved")
    (root / name).symlink_to(root.parent / "moved")
    with pytest.raises(CacheDirUnusable, match="is not a directory"):
        open_cache(root)


def test_only_one_daemon_at_a_time_can_use_a_cache_directory(root: Path) -> None:
    cache = open_cache(root)
    with pytest.raises(CacheDirUnusable, match="another daemon"):
        open_cache(root)
    cache.close()
    open_cache(root).close()


def test_a_disk_reports_its_completed_requests(root: Path) -> None:
    cache = open_cache(root)
    if os.major(os.stat(root).st_dev) == 0:
        pytest.skip("the file system here is on no device, or on several")
    before = cache.root.requests_done()
    cache.root.probe()
    assert cache.root.requests_done() > before > 0
    cache.close()


def test_a_tmp_cleaner_spares_an_open_cache(root: Path, tmp_path: Path) -> None:
    installed("systemd-tmpfiles")
    all_are_old = tmp_path / "all-are-old.conf"
    all_are_old.write_text(f"d {root.parent} - - - 0\n")
    clean = ["systemd-tmpfiles", "--clean", str(all_are_old)]
    cache = open_cache(root)
    (root / "copy").touch()

    subprocess.run(clean, check=True, timeout=10)
    assert (root / "copy").exists()
    cache.close()
    subprocess.run(clean, check=True, timeout=10)
    assert not (root / "copy").exists()


def test_a_second_thread_waits_for_a_removed_directory_to_be_restored(tmp_path, monkeypatch):
    def use():
        root.check_alive()
        os.mkdir("made", dir_fd=root.partial_fd)

    def dup2_late(*arguments, dup2=os.dup2, **keywords):
        second.append(pool.submit(use))
        wait(second, timeout=0.2)
        dup2(*arguments, **keywords)

    second = []
    with ExitStack() as stack, ThreadPoolExecutor() as pool, monkeypatch.context() as patch:
        root = CacheRoot(stack, str(tmp_path / "cache"), make=True)
        os.mknod(f"{root.own}/{INDEX_NAME}")
        os.rmdir(f"{root.own}/partial")
        patch.setattr(os, "dup2", dup2_late)

        root.check_alive()
        second[0].result()

    assert os.listdir(f"{root.own}/partial") == ["made"]
