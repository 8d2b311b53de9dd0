"""Where links into a cache lead, and which text their copies get."""

import os
from pathlib import Path

import pytest

from swarmcache.values.paths import is_within
from swarmcache.writeback.captures import Capture
from swarmcache.writeback.link_targets import (
    lasting_text,
    leads_into_ended_job,
    leads_to,
    leads_to_copy_of,
)
from swarmcache.writeback.modes import Modes


class Cache(Modes):
    """A ``project`` and its ``copy``, in a cache that has made all but the entries ``of_job``."""

    def __init__(self, directory):
        super().__init__()
        self._user_directory, self.of_job = bytes(directory / "cache"), set()
        self.project, self.work = directory / "project", directory / "work"
        self.copy = Path(f"{directory}/cache{self.project}")
        self.work.mkdir()
        for top in (self.project, self.copy):
            (top / "sub").mkdir(parents=True)
            for name in ("a", "b", "sub/c"):
                (top / name).touch()

    def _top(self, directory):
        return self._user_directory if is_within(directory, self._user_directory) else b""

    def is_of_job(self, real_path, _):
        return real_path in self.of_job or not self.original_of(real_path)

    def link(self, path, text, *, is_of_job=False):
        path.unlink(missing_ok=True)
        path.symlink_to(text)
        if is_of_job:
            self.of_job.add(bytes(path))
        return path

    def text_for(self, link):
        """The text for the copy of a link, if its directory is the named source."""
        capture = Capture(os.readlink(bytes(link)), link.lstat())
        return os.fsdecode(lasting_text(capture, bytes(link), bytes(link.parent), self))


@pytest.fixture
def cache(tmp_path):
    return Cache(tmp_path.resolve())


def test_a_link_through_the_copy_of_its_target_leads_to_it(cache):
    target = cache.project / "sub"
    link = bytes(cache.copy / "sub/c"), bytes(cache.work / "sub"), bytes(target), target.lstat()

    assert leads_to(*link, cache)
    assert not leads_to(*link, None)


@pytest.mark.parametrize("is_running", [False, True])
def test_a_job_has_ended_only_if_its_directory_is_gone(tmp_path, is_running):
    copy = tmp_path / "swarmcache-1000-0/input"
    if is_running:
        copy.mkdir(parents=True)

    assert leads_into_ended_job(bytes(copy), bytes(tmp_path / "link")) != is_running


@pytest.mark.parametrize(("is_of_job", "original"), [(False, "a"), (True, "b")])
def test_a_link_in_place_of_a_file_stands_for_it_unless_a_job_made_it(cache, is_of_job, original):
    link = cache.link(cache.copy / "a", cache.copy / "b", is_of_job=is_of_job)

    assert cache.text_for(link) == str(cache.project / original)


@pytest.mark.parametrize(
    ("text", "is_of_job", "expected"),
    [("../a", False, ""), ("../a", True, "../a"), ("..", False, ".."), ("..", True, "..")],
)
def test_a_relative_link_without_an_original_stays_unless_the_cache_made_it_for_a_file(
    cache, text, is_of_job, expected
):
    link = cache.link(cache.copy / "sub/link", text, is_of_job=is_of_job)

    assert cache.text_for(link) == expected


def test_a_link_that_only_passes_through_a_cache_leads_to_its_end(cache):
    evicted = cache.link(cache.copy / "a", cache.project / "a")

    assert cache.text_for(cache.link(cache.work / "input", evicted)) == str(cache.project / "a")


@pytest.mark.parametrize(("target", "expected"), [("a", True), ("b", True), ("sub/c", False)])
def test_a_link_leads_to_the_copy_of_just_the_names_that_it_passes(cache, target, expected):
    link = cache.link(cache.work / "input", cache.link(cache.copy / "a", "b"))

    assert leads_to_copy_of(bytes(link), bytes(cache.project / target), cache) == expected
