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


def test_without_hard_links_only_indexes_are_linked_beside_the_shared_copy(tmp_path):
    view = tmp_path / ".swarmcache-view-0"
    view.mkdir()
    for name in ("a.bai", "a.bam.csi", "b.bam"):
        (view / name).symlink_to(f"/nfs/{name}")

    neighbours.link_beside_shared_copy(bytes(view / "a.bam"))

    assert set(os.listdir(tmp_path)) == {view.name, "a.bai", "a.bam.csi"}
