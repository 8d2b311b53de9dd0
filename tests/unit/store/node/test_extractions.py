"""Extractions across crashes and edits."""

import os
import time
from pathlib import Path

from swarmcache.store.node.extraction import Extractions
from tests.support.directories.cached_trees import ME, open_cache, user_of

__all__ = ["open_cache"]  # fixture


def extracted(cache):
    build = Extractions(cache.trees).begin(ME, b"archive", 4096, 3)
    path = Path(os.fsdecode(build.path))
    (path / "sub").mkdir()
    (path / "sub/a").write_bytes(b"a")
    build.commit()
    return path


def lookup(cache, name=b"archive"):
    found = Extractions(cache.trees).lookup(ME, name)
    return found and Path(os.fsdecode(found))


def test_a_printed_extraction_survives_a_crash_but_is_not_answered_unless_it_was_synced(open_cache):
    path = extracted(open_cache())

    cache = open_cache(killed=True)
    cache.look_after()

    assert (path / "sub/a").read_bytes() == b"a"
    assert lookup(cache) is None


def test_an_attempt_from_before_a_crash_shares_no_directory_with_a_later_one(open_cache):
    first = Path(os.fsdecode(Extractions(open_cache().trees).begin(ME, b"archive", 4096, 3).path))

    cache = open_cache(killed=True)
    second = extracted(cache)
    cache.look_after()

    assert first != second and not first.exists()
    assert lookup(cache) == second


def test_a_superseded_extraction_goes_when_it_is_no_longer_in_use(open_cache):
    cache = open_cache()
    old = extracted(cache)
    (old / "sub/a").unlink()

    with user_of(old):
        assert lookup(cache) is None
        new = extracted(cache)
        cache.look_after()
        assert (old / "sub").is_dir()
    cache = open_cache()
    cache.look_after()

    assert not old.exists() and lookup(cache) == new


def test_requests_that_wait_share_a_check_that_began_after_them(open_cache):
    cache = open_cache()
    path, extractions, asked_s = extracted(cache), Extractions(cache.trees), time.monotonic()
    assert extractions.lookup(ME, b"archive", asked_s)
    (path / "sub/a").unlink()

    assert extractions.lookup(ME, b"archive", asked_s)
    assert extractions.lookup(ME, b"archive", time.monotonic()) is None
