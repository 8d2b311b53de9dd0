"""What the removal of replicas leaves at claimed paths, and what it spares."""

import math
from pathlib import Path

import pytest

from swarmcache.directories.store import remains
from swarmcache.engine.logic.claims import Job
from tests.support.disk_helpers import ME, a_file, publish

FILES = [a_file(10, b"/nfs/%d" % number, number) for number in range(3)]
IDS = [version.version_id for version, _ in FILES]
PATHS = [version.path for version, _ in FILES]


def claimed_copies(cache):
    for file in FILES:
        publish(cache, *file)
    cache.registry.claims.claim(Job(ME.uid, "7"), ME, PATHS)
    return [Path(cache.lookups.lookup(version, ME)) for version, _ in FILES]


def links_among(copies):
    return [bytes(copy.readlink()) for copy in copies if copy.is_symlink()]


@pytest.mark.parametrize("leaves_links", [False, True])
def test_claimed_copies_become_links_unless_a_command_removes_them(cache, leaves_links):
    copies = claimed_copies(cache)

    assert len(cache.remover.evict(IDS, math.inf, leaves_links=leaves_links)) == len(FILES)

    assert links_among(copies) == (PATHS if leaves_links else [])


def test_the_links_that_a_full_disk_has_refused_follow_the_removal(cache, monkeypatch):
    copies, put_link = claimed_copies(cache), remains._put_link

    def put_link_if_there_is_room(*arguments):
        return not cache.index.listed_among(IDS) and put_link(*arguments)

    monkeypatch.setattr(remains, "_put_link", put_link_if_there_is_room)

    cache.remover.evict(IDS, math.inf, leaves_links=True)

    assert links_among(copies) == PATHS


@pytest.mark.parametrize("pinned", IDS, ids=range(len(IDS)))
def test_a_pin_protects_a_replica_that_is_outdated(cache, pinned):
    for version, data in FILES:
        publish(cache, version, data)
        cache.listing.unlink_outdated(version.version_id, ME)
    cache.listing.pin(pinned, ME.uid)
    assert cache.index.outdated.unlinked_among(IDS) == set(IDS)

    cache.remover.evict(IDS, math.inf, leaves_links=False, if_outdated=True)

    assert set(cache.index.listed_among(IDS)) == {pinned}
