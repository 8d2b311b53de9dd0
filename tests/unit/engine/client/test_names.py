"""Which directories are revalidated for a path. ``test_nfs_names.py`` has real NFS."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from swarmcache.engine.client import names as module
from swarmcache.engine.client.files.transient import is_transient
from swarmcache.engine.client.names import Names


@pytest.fixture
def seen(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The revalidated directories from ``tmp_path`` down, in order."""
    found: list[str] = []

    def note(path: bytes, _: int) -> None:
        if Path(os.fsdecode(path)).is_relative_to(tmp_path):
            found.append(os.path.relpath(os.fsdecode(path), tmp_path))

    monkeypatch.setattr(module, "_revalidate_directory", note)
    for directory in ("a/b", "v2/sub", "blobs"):
        (tmp_path / directory).mkdir(parents=True)
    (tmp_path / "blobs/1").touch()
    (tmp_path / "a/current").symlink_to("../v2")
    (tmp_path / "v2/sub/model").symlink_to(tmp_path / "blobs/1")
    (tmp_path / "a/loop").symlink_to("loop")
    return found


@pytest.mark.parametrize(
    ("path", "directories"),
    [
        ("a/b/missing", ". a a/b"),
        ("a/missing/deeper/file", ". a"),
        ("a/b", ". a"),
        ("a//./b/", ". a a/b"),
        ("a/current/sub/model", ". a v2 v2/sub blobs"),
        ("a/current/../blobs/1", ". a v2 blobs"),
        ("a/loop/file", ". a"),
        ("a/nul\0", ". a"),
    ],
)
@pytest.mark.parametrize("relative", [False, True])
def test_the_directories_on_a_path_are_revalidated_from_the_top(
    seen, tmp_path, monkeypatch, path, directories, relative
):
    monkeypatch.chdir(tmp_path)

    Names().revalidate(os.fsencode(path if relative else f"{tmp_path}/{path}"))

    assert seen == directories.split()


def test_a_request_revalidates_each_directory_once(seen, tmp_path):
    names = Names()

    for path in ("a/current/sub/model", "v2/sub/model", "blobs/1", "a/b"):
        names.lstat(bytes(tmp_path / path))

    assert seen == [".", "a", "v2", "v2/sub", "blobs"]


def test_no_local_directory_is_opened(tmp_path, monkeypatch):
    opened = []
    with monkeypatch.context() as patch:
        patch.setattr(os, "open", lambda *arguments: opened.append(arguments))
        Names().revalidate(bytes(tmp_path / "file"))
        Names().revalidate(b"/proc/self/status")

    assert opened == []


@pytest.mark.parametrize(
    ("name", "transient"),
    [
        (b".nfs000000000002a01f00000003", True),
        (b".fuse_hidden0000002a00000001", True),
        (b".swarmcache-cp-1", True),
        (b".nfs", False),
        (b".nfsrc", False),
        (b".nfs2024", False),
        (b".nfs-settings-of-the-cluster", False),
    ],
)
def test_only_the_names_that_file_systems_give_to_deleted_files_are_omitted(name, transient):
    assert is_transient(name) == transient
