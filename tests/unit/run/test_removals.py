"""What counts as the removal of a job's cache."""

import shutil
from contextlib import closing

import pytest

from swarmcache.run.watch.removals import HeldCaches
from swarmcache.values.locations import OWN_DIRECTORY


def make_copy(cache):
    for name in (OWN_DIRECTORY, "ann/copy"):
        (cache / name).mkdir(parents=True, exist_ok=True)
    (cache / "ann").chmod(0o1700)
    return bytes(cache / "ann/copy")


@pytest.mark.parametrize("part", [".", "ann", OWN_DIRECTORY])
def test_each_removal_is_noticed_once_although_the_daemon_has_undone_it(tmp_path, part):
    cache = tmp_path / "cache"
    with closing(HeldCaches()) as caches:
        caches.add(make_copy(tmp_path / "other"))
        for _ in range(2):
            caches.add(make_copy(cache))
            shutil.rmtree(cache / part)
            make_copy(cache)

            assert caches.take_removed() == [bytes(cache / "ann")]
            assert caches.take_removed() == []


def test_a_job_may_remove_a_copy(tmp_path):
    with closing(HeldCaches()) as caches:
        caches.add(copy := make_copy(tmp_path))
        shutil.rmtree(copy)

        assert caches.take_removed() == []


def test_the_removal_of_all_files_is_noticed(tmp_path):
    copy = make_copy(tmp_path)
    (lock_file := tmp_path / OWN_DIRECTORY / "lock").touch()
    with closing(HeldCaches()) as caches:
        caches.add(copy)
        lock_file.unlink()

        assert caches.take_removed() == [bytes(tmp_path / "ann")]


def test_two_caches_that_go_together_are_each_noticed_once(tmp_path):
    with closing(HeldCaches()) as caches:
        for name in "ab":
            caches.add(make_copy(tmp_path / name))
            shutil.rmtree(tmp_path / name)

        assert (len(caches.take_removed()), caches.take_removed()) == (2, [])
