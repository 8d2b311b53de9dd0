"""A partial file that no client waits for is evicted like a copy, whether it is open or closed."""

import os
import time
from contextlib import closing

import pytest

from swarmcache.errors import LocalError, NoSpace
from swarmcache.store.eviction.victims import IdlePartials
from swarmcache.store.room.space import UNCOUNTED_MAX_BYTES
from swarmcache.system.clock import now_s
from tests.support.disk_helpers import (
    CHUNK_BYTES,
    ME,
    fill,
    left_in_partial,
    make_old,
    object_of,
    open_cache,
    publish,
    write,
)
from tests.support.store.eviction import FILE_BYTES, HOUR_S, here, numbered, small_cache

open_or_closed = pytest.mark.parametrize("is_open", [True, False], ids=["open", "closed"])


def leave(cache, number, *, is_open=False, age_s=0.0):
    """Start a download, write one chunk, and backdate that."""
    version, data = numbered(number)
    partial = cache.downloads.begin(version, CHUNK_BYTES)
    write(partial, data, 0)
    if not is_open:
        partial.close()

    written_s = time.time() - age_s
    for suffix in ("", ".chunks"):
        name = version.version_id.hex() + suffix
        os.utime(name, (written_s, written_s), dir_fd=cache.partials.fd)
    return partial


def request(cache, number):
    """Begin a file that a client waits for."""
    version, _ = numbered(number)
    cache.store.uses.hold(version.version_id)
    return cache.downloads.begin(version, CHUNK_BYTES)


def check(cache, root, number):
    """Cache a file, and begin the check that follows a change of its ctime."""
    version, data = numbered(number)
    publish(cache, version, data)
    object_of(root, version).touch()
    return cache.downloads.begin(version, CHUNK_BYTES)


@open_or_closed
@pytest.mark.parametrize("copy_is_older", [True, False])
def test_the_one_of_a_copy_and_a_partial_file_that_was_used_first_goes(
    root, is_open, copy_is_older
):
    with closing(small_cache(root, 2)) as cache:
        copy, data = numbered(0)
        publish(cache, copy, data)
        make_old(root, copy, age_s=10 * HOUR_S)
        leave(cache, 1, is_open=is_open, age_s=(2 if copy_is_older else 50) * HOUR_S)

        request(cache, 2)

        assert here(cache, [copy]) == [not copy_is_older]
        assert cache.partials.knows(numbered(1)[0].version_id) == copy_is_older


@open_or_closed
def test_min_age_protects_a_copy_but_no_partial_file(root, is_open):
    with closing(small_cache(root, 2)) as cache:
        copy, data = numbered(0)
        publish(cache, copy, data)
        left = leave(cache, 1, is_open=is_open)
        told = []
        cache.store.hooks.on_download_evicted = told.append

        request(cache, 2)

        assert here(cache, [copy]) == [True]
        assert told == [left] * is_open
        with pytest.raises(LocalError, match="no longer open"):
            write(left, numbered(1)[1], 1)


@open_or_closed
def test_a_lowered_limit_evicts_a_partial_file(root, is_open):
    limit_bytes = UNCOUNTED_MAX_BYTES + FILE_BYTES
    with closing(open_cache(root, max_usage=lambda _: limit_bytes, min_age_s=HOUR_S)) as cache:
        leave(cache, 0, is_open=is_open)
        limit_bytes -= FILE_BYTES // 2

        cache.keep_limits()

        assert left_in_partial(root) == []


def test_a_partial_file_expires_after_max_age(root):
    with closing(open_cache(root)) as cache:
        old, recent = leave(cache, 0, age_s=3 * HOUR_S), leave(cache, 1, age_s=HOUR_S)

        cache.retention.drop_older(time.time() - 2 * HOUR_S, now_s(), files_max=10)

        assert not cache.partials.knows(old.version.version_id)
        assert cache.partials.knows(recent.version.version_id)


def test_a_download_resumes_on_a_cache_above_its_limit_and_keeps_its_own_chunks(root):
    with closing(small_cache(root, 2)) as cache:
        leave(cache, 0, age_s=HOUR_S)
        leave(cache, 1)

    with closing(small_cache(root, 1)) as cache:
        resumed = cache.downloads.begin(numbered(0)[0], CHUNK_BYTES)

        assert [chunk for chunk, _ in resumed.recover()] == [0]


@pytest.mark.parametrize("protection", ["open", "pinned", "held"])
def test_a_copy_under_check_is_not_evicted(root, protection):
    with closing(small_cache(root, 1)) as cache:
        checked = check(cache, root, 0)
        if protection != "open":
            checked.close()
        if protection == "pinned":
            cache.listing.pin(checked.version.version_id, ME.uid)
        if protection == "held":
            cache.store.uses.hold(checked.version.version_id)

        with pytest.raises(NoSpace):
            request(cache, 1)

        assert object_of(root, checked.version).exists()


def test_a_victim_stays_if_it_is_held_or_busy_by_the_time_of_its_eviction(root, monkeypatch):
    with closing(open_cache(root)) as cache:
        idle = IdlePartials(cache.store)
        held, busy = leave(cache, 0), leave(cache, 1, is_open=True)
        cache.store.uses.hold(held.version.version_id)
        monkeypatch.setattr(busy, "discard_unless_busy", lambda: False)

        for partial in (held, busy):
            assert idle.evict(partial.version.version_id) is None
            assert cache.partials.knows(partial.version.version_id)


def test_a_download_that_has_all_its_chunks_stays_for_its_publication(root):
    with closing(open_cache(root)) as cache:
        version, data = numbered(0)
        partial = fill(cache.downloads.begin(version, CHUNK_BYTES), data)

        assert IdlePartials(cache.store).evict(version.version_id) is None
        assert partial.publish([ME])
