"""The links beside the copy of a file are bounded."""

import os

import pytest

from swarmcache.commands.run.fetcher import neighbours


@pytest.mark.parametrize("listed_max", [4, 1000])
def test_a_file_in_a_large_directory_gets_its_own_companions(listed_max, tmp_path, monkeypatch):
    monkeypatch.setattr(neighbours, "LISTED_MAX", listed_max)
    monkeypatch.setattr(neighbours, "LINKS_MAX", 3)
    for number in range(50):
        for suffix in (".tif", ".tfw", ".tif.aux.xml"):
            (tmp_path / f"tile{number}{suffix}").touch()
    (tmp_path / "cache").mkdir()
    (copy := tmp_path / "cache/tile2.tif").touch()

    complete = neighbours.link_neighbours(
        None, bytes(copy), bytes(tmp_path / copy.name), {bytes(copy)}
    )

    names = set(os.listdir(copy.parent)) - {copy.name}
    assert not complete and {"tile2.tfw", "tile2.tif.aux.xml"} <= names and len(names) <= 3
