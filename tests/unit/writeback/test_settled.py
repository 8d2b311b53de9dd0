"""Which files of a periodic sync count as settled, and when they stop being so."""

import os
import time

import pytest

from swarmcache.writeback.tree.entries import Paths
from swarmcache.writeback.tree.settled import changed_among, examine_targets, find_settled

NAMES = [b"a", b"b"]
OLD_S = 1000


def copied_directory(top, mtime_s=OLD_S):
    """Make a source and a target with the same files."""
    sides = [top / "source", top / "target"]
    for side in sides:
        side.mkdir(parents=True)
        for name in map(os.fsdecode, NAMES):
            (side / name).write_text(name)
            os.utime(side / name, (mtime_s, mtime_s))
    return Paths(*map(bytes, 2 * sides))


@pytest.mark.parametrize("fresh", NAMES)
def test_a_file_whose_save_may_only_be_pausing_is_not_settled(tmp_path, monkeypatch, fresh):
    paths, now_s = copied_directory(tmp_path), 2 * OLD_S
    for side in (paths.below(fresh).source, paths.below(fresh).target):
        os.utime(side, (now_s, now_s))
    monkeypatch.setattr(time, "time", lambda: now_s)

    settled = find_settled(examine_targets({paths: NAMES}))

    assert set(settled[paths].statuses) == set(NAMES) - {fresh}


@pytest.mark.parametrize("change", [os.unlink, lambda path: os.truncate(path, 0)])
@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("position", range(2))
def test_a_change_or_removal_is_noticed_in_every_directory(tmp_path, position, name, change):
    directories = [copied_directory(tmp_path / each) for each in ("first", "second")]
    settled = find_settled(examine_targets(dict.fromkeys(directories, NAMES)))
    statuses = {paths: files.statuses for paths, files in settled.items()}

    change(directories[position].below(name).source)

    assert list(changed_among(statuses)) == [(directories[position], name)]
