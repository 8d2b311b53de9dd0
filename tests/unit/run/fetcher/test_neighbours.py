"""The links beside the copy of a file are bounded."""

import os

import pytest

from swarmcache.run.fetcher import neighbours


@pytest.mark.parametrize("listed_max", [4, 1000])
def test_a_file_in_a_large_directory_gets_its_own_companions(listed_max, tmp_path, monkeypatch):
    monkeypatch.setattr(neighbours, "LISTED_MAX", listed_max)
    monkeypatch.setattr(neighbours, "LINKS_MAX", 3)
    for number in range(50):
        for suffix in (".tif", ".tfw", ".tif.aux.xml"):
            (tmp_path / f"tile{number}{suffix}").touch()
    (tmp_path / "cache").mkdir()
    (copy := tmp_path / "cache/tile2.tif").touch()

    complete = neighbours.Neighbours(set()).link(bytes(copy), bytes(tmp_path / copy.name), ())

    names = set(os.listdir(copy.parent)) - {copy.name}
    assert not complete and {"tile2.tfw", "tile2.tif.aux.xml"} <= names and len(names) <= 3


def test_the_indexes_of_a_file_are_the_regular_files_that_extend_its_name(tmp_path):
    for name in ("s.bam", "s.bam.bai", "s.bai", "s.bam2", "s.bam.bundle", "blob", "blob.idx"):
        (tmp_path / name).write_text("text")
    (tmp_path / "s.bam.parts").mkdir()
    (tmp_path / "link").symlink_to("blob")
    file, link = bytes(tmp_path / "s.bam"), bytes(tmp_path / "link")

    indexes = neighbours.indexes_of([file, link])

    assert indexes == {file: [file + b".bai"], link: [bytes(tmp_path / "blob.idx")]}


def test_locks_logs_and_markers_are_no_indexes(tmp_path):
    for name in ("in", "in.idx", "in.lock", "in.lck", "in.log"):
        (tmp_path / name).write_text("text")
    (tmp_path / "in.done").touch()
    file = bytes(tmp_path / "in")

    assert neighbours.indexes_of([file]) == {file: [file + b".idx"]}
