"""What ``forget`` removes for one user, and what it leaves to the others."""

import subprocess
from contextlib import ExitStack

import pytest

from swarmcache.engine.logic.claims import Job
from swarmcache.engine.wire.control import KeptReplica
from swarmcache.values.usage import Use
from tests.support.directories.cached_trees import Tree, open_cache, store, version_of
from tests.support.disk_helpers import ME, User

__all__ = ["open_cache"]  # fixture
ANN = User(ME.uid + 1001, "ann")
PATH, DATA = b"/nfs/file", b"data"
KEY = version_of(PATH, DATA).version_id


def forget(cache, user, *, force=False, unused_s=0.0):
    """The number of files that went, and those that were kept."""
    pages = list(cache.forget(lambda _: True, unused_s, force=force, user=user))
    return sum(page.dropped for page in pages), [kept for page in pages for kept in page.kept]


@pytest.mark.parametrize("force", [False, True])
@pytest.mark.parametrize("keeper", [ME, ANN], ids=["own", "other"])
@pytest.mark.parametrize("use", [Use.PINNED, Use.CLAIMED, Use.HELD, Use.IN_USE])
def test_only_the_users_own_reasons_keep_the_link_to_a_shared_file(open_cache, use, keeper, force):
    cache, job = open_cache(), Job(keeper.uid, "7")
    links = {user: store(cache, PATH, DATA, user) for user in (ME, ANN)}
    with ExitStack() as stack:
        if use is Use.PINNED:
            cache.pin(KEY, keeper.uid)
        elif use is Use.CLAIMED:
            cache.claim_files(job, set(), keeper, [bytes(links[keeper])])
        elif use is Use.HELD:
            cache.disks.hold(KEY, [job])
        else:
            with open(links[keeper]) as file:
                reader = subprocess.Popen("cat", stdin=subprocess.PIPE, stderr=file)
            stack.enter_context(reader)
        before = cache.why([KEY])[KEY]

        outcome = forget(cache, ME, force=force)

    is_kept = keeper is ME and not (force and use in (Use.PINNED, Use.CLAIMED))
    by = "job 7" if use in (Use.CLAIMED, Use.HELD) else ""
    assert outcome == ((0, [KeptReplica(PATH, use, by)]) if is_kept else (1, []))
    assert (links[ME].exists(), links[ANN].read_bytes()) == (is_kept, DATA)
    after = cache.why([KEY])[KEY]
    assert after[1:4] == (before[1:4] if is_kept or keeper is ANN else (set(), set(), set()))


def test_each_shared_file_of_a_page_is_judged_by_itself(open_cache):
    cache, paths = open_cache(), [b"/nfs/%d" % number for number in range(6)]
    links = {user: [store(cache, path, DATA, user) for path in paths] for user in (ME, ANN)}
    with open(links[ME][1]) as first, open(links[ME][4]) as second:
        reader = subprocess.Popen("cat", stdin=subprocess.PIPE, stdout=first, stderr=second)

    with reader:
        assert forget(cache, ME)[0] == 4

    assert [number for number, link in enumerate(links[ME]) if link.exists()] == [1, 4]
    assert all(link.exists() for link in links[ANN])


def test_another_users_hold_without_a_link_keeps_only_the_file(open_cache):
    cache = open_cache()
    link = store(cache, PATH, DATA)
    cache.disks.hold(KEY, [Job(ANN.uid, "7")])

    assert forget(cache, ME) == (1, [])
    assert (link.exists(), cache.status().file_count) == (False, 1)


def test_a_hold_without_a_job_keeps_every_link(open_cache):
    cache = open_cache()
    link, _ = (store(cache, PATH, DATA, user) for user in (ME, ANN))
    cache.disks.hold(KEY, [Job(ANN.uid, "7")])
    cache.disks.hold(KEY, [None])

    assert forget(cache, ME, force=True) == (0, [KeptReplica(PATH, Use.IN_USE)])
    assert link.exists()


def test_a_file_goes_with_its_last_user_and_others_are_not_selected(open_cache):
    cache = open_cache()
    store(cache, PATH, DATA)
    anns = store(cache, b"/nfs/anns", DATA, ANN)

    assert forget(cache, cache.user_named("no such user")) == (0, [])
    assert forget(cache, cache.user_named(ME.name)) == (1, [])
    assert (cache.status().file_count, anns.exists()) == (1, True)


def test_a_file_that_another_user_has_pinned_without_a_link_stays(open_cache):
    cache = open_cache()
    link = store(cache, PATH, DATA)
    cache.pin(KEY, ANN.uid)

    assert forget(cache, ME, force=True) == (1, [])
    assert (link.exists(), cache.status().file_count) == (False, 1)
    assert cache.why([KEY])[KEY].pinned_by == {ANN.uid}


def test_a_large_file_of_another_users_directory_loses_the_users_link(open_cache):
    cache, large = open_cache(), bytes((1 << 20) + 1)
    copy = Tree("/nfs/set", {"large": large}).get(cache)
    link = store(cache, b"/nfs/set/large", large, ANN)

    assert forget(cache, ANN) == (1, [])
    assert (link.exists(), (copy / "large").exists()) == (False, True)


@pytest.mark.parametrize(("pinner", "user"), [(ME, ME), (ANN, ME), (ANN, None)])
def test_force_for_a_user_overrides_only_that_users_pin_on_a_directory(open_cache, pinner, user):
    cache = open_cache()
    copies = [Tree(root, {"small": DATA}).get(cache) for root in ("/nfs/one", "/nfs/other")]
    for cached in cache.trees.disks()[0].all():
        cached.record.pinned_by = [pinner.uid]

    forget(cache, user, force=True)

    assert [copy.exists() for copy in copies] == [pinner is ANN and user is ME] * 2


@pytest.mark.parametrize("unused_s", [0.0, 3600.0])
def test_a_users_pins_on_the_copies_of_others_go_only_if_those_are_unused(open_cache, unused_s):
    cache = open_cache()
    store(cache, PATH, DATA), Tree("/nfs/set", {"small": DATA}).get(cache)
    (cached,) = cache.trees.disks()[0].all()
    cached.record.pinned_by = [ANN.uid]
    cache.pin(KEY, ANN.uid)

    forget(cache, ANN, force=True, unused_s=unused_s)

    pins = [ANN.uid] if unused_s else []
    assert cached.record.pinned_by == list(cache.why([KEY])[KEY].pinned_by) == pins
