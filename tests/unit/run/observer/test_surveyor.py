"""The surveyor measures what a mount of a directory would copy, within its budget."""

import os
from types import SimpleNamespace

from swarmcache.run.logic.observations import BLOCK_BYTES, Extent
from swarmcache.run.observer.surveyor import Surveyor
from tests.support.trees import age


def trees_after_reading_four_files(root, prepare=lambda: None, *, explores=True):
    paths = [root / f"class{number}/sample" for number in range(4)]
    for path in paths:
        path.parent.mkdir(parents=True)
        path.write_text("x")
    age(root)
    prepare()

    scout = SimpleNamespace(own_opens=set(), server_mount_of=lambda _: b"/nfs")
    surveyor = Surveyor(scout, bytes(root), explores=explores)
    for path in paths:
        surveyor.follow_file(bytes(path))
    surveyor.wait(60)
    return surveyor.trees


def test_a_tree_includes_its_unread_files_and_what_its_links_lead_to(tmp_path):
    root = tmp_path / "set"

    def prepare():
        (tmp_path / "large").write_bytes(bytes(100_000))
        (root / "class0/link").symlink_to(tmp_path / "large")
        age(tmp_path)

    trees = trees_after_reading_four_files(root, prepare)

    assert trees == {bytes(root): Extent(4 * BLOCK_BYTES + 100_000)}


def test_one_change_makes_a_tree_recent(tmp_path):
    trees = trees_after_reading_four_files(tmp_path, lambda: os.utime(tmp_path / "class2"))

    assert trees[bytes(tmp_path)].is_recent


def test_a_tree_with_far_more_files_than_were_read_is_left_unmeasured(tmp_path):
    def prepare():
        for number in range(100):
            (tmp_path / f"class0/{number}").touch()
        age(tmp_path)

    assert trees_after_reading_four_files(tmp_path, prepare) == {}


def test_a_tree_with_an_environment_is_left_unmeasured(tmp_path):
    def prepare():
        (tmp_path / "class0/pyvenv.cfg").touch()
        age(tmp_path)

    assert trees_after_reading_four_files(tmp_path, prepare) == {}


def test_only_explorers_list_directories(tmp_path):
    assert trees_after_reading_four_files(tmp_path, explores=False) == {}
