"""What the removal of replicas spares."""

import errno
import math
import os

import pytest

from swarmcache.engine.logic.claims import Job
from swarmcache.store.eviction.remover import Goal
from tests.support.disk_helpers import ME, a_file, make_old, publish
from tests.support.store.eviction import here, unlink_outdated

FILES = [a_file(10, b"/nfs/%d" % number, number) for number in range(3)]
VERSIONS = [version for version, _ in FILES]
IDS = [version.version_id for version in VERSIONS]


@pytest.mark.parametrize("force", [False, True])
@pytest.mark.parametrize("claimed", range(len(FILES)))
def test_a_claim_that_comes_after_the_choice_protects_a_victim(cache, claimed, force):
    job = Job(ME.uid, "7")
    for file in FILES:
        publish(cache, *file)
    cache.registry.claims.claim(job, [VERSIONS[claimed].path])

    cache.remover.evict(IDS, math.inf, Goal(force=force))

    assert cache.index.listed_among(IDS) == (set() if force else {IDS[claimed]})
    assert bool(cache.registry.claims.keys_of(job)) != force


def test_a_victim_that_cannot_be_removed_is_named_and_others_go(cache, root, monkeypatch, caplog):
    for file in FILES:
        publish(cache, *file)
    make_old(root, *VERSIONS)
    unlink = os.unlink

    def refuse_first(name, **directory):
        if name == b"0":
            raise OSError(errno.EPERM, os.strerror(errno.EPERM))  # as for an immutable file
        unlink(name, **directory)

    with monkeypatch.context() as patch:
        patch.setattr(os, "unlink", refuse_first)
        cache.evictor.make_room(1)
        cache.flush()

    assert here(cache, VERSIONS) == [True, False, True]
    assert "skipping the copy of '/nfs/0'" in caplog.text


@pytest.mark.parametrize("pinned", IDS, ids=range(len(IDS)))
def test_a_pin_protects_a_replica_that_is_outdated(cache, pinned):
    for version, data in FILES:
        publish(cache, version, data)
        unlink_outdated(cache, version)
    cache.listing.pin(pinned, ME.uid)
    assert cache.index.outdated.unlinked_among(IDS) == set(IDS)

    cache.remover.evict(IDS, math.inf, if_outdated=True)

    assert set(cache.index.listed_among(IDS)) == {pinned}
