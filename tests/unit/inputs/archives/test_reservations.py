"""The space that unpacking reserves. ``test_large_blocks.py`` has a disk with large blocks."""

import os
import zipfile
from types import SimpleNamespace

from tests.support.inputs.unpacked_trees import unpack


def test_a_block_size_that_small_files_do_not_take_is_not_reserved(tmp_path, monkeypatch):
    with zipfile.ZipFile(tmp_path / "a.zip", "w") as archive:
        archive.writestr("file", "1")
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_frsize=128 << 10))  # as ZFS

    reserved = set()
    unpack(tmp_path / "a.zip", tmp_path / "top", reserve=lambda size, _: reserved.add(size))

    assert reserved == {4096}
    assert os.listdir(tmp_path / "top") == ["file"]
