"""What claims keep, and what they cost a search for victims."""

import math
import time
from contextlib import closing, suppress
from pathlib import Path

import pytest

from swarmcache.engine.logic.claims import Asker, Job
from swarmcache.errors import NoSpace
from swarmcache.store.index.claim_marks import ClaimMarks
from swarmcache.store.logic.reasons import Stay
from swarmcache.store.replicas.claims import Claims
from swarmcache.values.locations import BUCKETS_ROOT
from swarmcache.values.usage import Use
from tests.support.directories.cached_trees import Tree, content, open_cache, store, version_of
from tests.support.disk_helpers import CHUNK_BYTES, ME, User, a_file, make_old, publish
from tests.support.store.eviction import SIZE_BYTES, begin, here, small_cache

__all__ = ["open_cache"]  # fixture
ANN = User(ME.uid + 1, "ann")
JOB, OTHER_JOB = Job(ME.uid, "7"), Job(ME.uid, "8")
LARGE = bytes((1 << 20) + 1)


def evict_all(cache):
    for disk in cache.disks.all:
        disk.retention.drop_older(time.time() + 60, time.time(), 100)


def test_the_reasons_name_those_who_keep_a_copy(open_cache):
    cache = open_cache(min_age_s=3600)
    copy = Tree("/nfs/set", {"large": LARGE}).get(cache)
    (cached,) = cache.trees.disks()[0].all()
    key, large = cached.record.directory_id, cached.record.large_files[b"large"].version_id
    assert cache.why([key])[key].reasons == {Use.YOUNG}

    cache.claim_directory(JOB, set(), ME, bytes(copy))
    cache.disks.hold(large, [OTHER_JOB])
    cache.pin(large, ANN.uid)
    stays = cache.why([key, large], in_use=[key])

    assert stays[key] == Stay({Use.YOUNG, Use.IN_USE, Use.CLAIMED}, claimed_by={JOB})
    assert stays[large][1:4] == ({ANN.uid}, {OTHER_JOB}, {JOB})
    assert (stays[key].reason, stays[large].reason) == (Use.CLAIMED, Use.PINNED)


def test_each_directory_of_a_large_file_adds_its_claims(open_cache):
    cache = open_cache()
    for job, root, name in [(JOB, "/nfs/set", "large"), (OTHER_JOB, "/nfs", "set/large")]:
        copy = Tree(root, {name: LARGE}).get(cache)
        cache.claim_directory(job, set(), ME, bytes(copy))
    keys = [cached.directory_id for cached in cache.trees.disks()[0].all()]
    large = version_of(b"/nfs/set/large", LARGE).version_id

    stays = cache.why([large, *keys])

    assert stays[large].claimed_by == {JOB, OTHER_JOB}
    assert [stays[key].reason for key in keys] == [Use.CLAIMED, Use.CLAIMED]


def test_a_claim_rests_without_a_process_and_counts_again_with_one(open_cache):
    cache, running = open_cache(), set()
    cache.hooks.running_among = running.intersection
    copy = Tree("/nfs/set", {"a": b"a"}).get(cache)
    store(cache, b"/nfs/file", b"file")
    file = copy.with_name("file")
    cache.claim_directory(JOB, set(), ME, bytes(copy))
    cache.claim_files(JOB, set(), ME, [bytes(file)])
    assert cache.review_claims() == set()

    running.add(JOB)
    evict_all(cache)
    assert (content(copy), file.read_bytes()) == ({"a": b"a"}, b"file")

    running.clear()
    evict_all(cache)
    assert not copy.parent.exists()
    assert not cache.trees.disks()[0].claims.keys_of(JOB)


@pytest.mark.parametrize("is_single_first", [False, True])
def test_a_small_file_keeps_the_directory_that_stores_it(open_cache, is_single_first):
    cache = open_cache()
    file = Path(cache.own_path(b"/nfs/set/a", ME))
    if is_single_first:
        store(cache, b"/nfs/set/a", b"older")
        cache.claim_files(JOB, set(), ME, [bytes(file)])
    Tree("/nfs/set", {"a": b"a"}).get(cache)
    if not is_single_first:
        cache.claim_files(JOB, set(), ME, [bytes(file)])

    evict_all(cache)

    assert file.read_bytes() == b"a"


def test_a_large_file_does_not_keep_its_directory(open_cache):
    cache = open_cache()
    copy = Tree("/nfs/set", {"a": b"a", "large": LARGE}).get(cache)
    cache.claim_files(JOB, set(), ME, [bytes(copy / "large")])

    evict_all(cache)

    assert content(copy) == {"large": LARGE}


def test_a_list_keeps_no_other_list_with_its_root(open_cache):
    cache = open_cache()
    copy = Tree("/nfs/set", {"a": b"a"}, selection=b"one").get(cache)
    Tree("/nfs/set", {"b": b"b"}, selection=b"other").get(cache)
    cache.claim_directory(JOB, set(), ME, bytes(copy), b"one")

    evict_all(cache)

    assert content(copy) == {"a": b"a"}


@pytest.fixture
def full(root, request):
    """A cache that is full of the old files of ``JOB``, their versions, and the jobs that run."""
    top, running = getattr(request, "param", b"/nfs"), {JOB}
    files = [a_file(SIZE_BYTES, top + b"/set/%d" % number, number) for number in range(3)]
    versions = [version for version, _ in files]
    with closing(small_cache(root, 3)) as cache:
        cache.store.hooks.running_among = running.intersection
        for file in files:
            publish(cache, *file)
        make_old(root, *versions)
        cache.registry.claims.claim(JOB, [version.path for version in versions])
        cache.registry.claims.review()
        yield cache, versions, running


def test_a_refusal_examines_no_claimed_file(full, monkeypatch):
    cache, *_ = full
    examined, last_used_s = [], cache.store.last_used_s
    monkeypatch.setattr(
        cache.store, "last_used_s", lambda it: examined.append(it) or last_used_s(it)
    )

    with pytest.raises(NoSpace, match=r"but [^,]* are claimed by running jobs"):
        begin(cache)

    assert (examined, cache.estimates.spare_bytes()) == ([], 0)


def test_the_end_of_a_job_adds_nothing_to_the_age_of_its_copies(full):
    cache, versions, running = full
    used_s = cache.index.find(versions[1].version_id).last_used_s
    running.clear()

    begin(cache)

    assert here(cache, versions) == [False, True, True]
    assert 0 < cache.index.find(versions[1].version_id).last_used_s == used_s < time.time() - 3600


@pytest.mark.parametrize("has_ended", [False, True])
def test_an_index_without_room_for_the_marks_changes_no_decision(full, monkeypatch, has_ended):
    cache, versions, running = full

    def refuse(*_):
        raise NoSpace("the index cannot grow")

    monkeypatch.setattr(ClaimMarks, "update", refuse)
    running ^= {JOB, OTHER_JOB} if has_ended else {OTHER_JOB}
    cache.registry.claims.claim(OTHER_JOB, [versions[0].path])

    cache.retention.drop_older(math.inf, time.time(), 100)

    assert here(cache, versions) == [True, not has_ended, not has_ended]


def test_a_restart_removes_the_marks_whose_claims_are_lost(full, root):
    cache, versions, _ = full
    (root / ".swarmcache/claims").unlink()
    cache.registry.claims = Claims(cache.store)

    begin(cache)

    assert here(cache, versions) == [False, True, True]


@pytest.mark.parametrize("full", [b"/nfs", BUCKETS_ROOT], indirect=True, ids=["files", "objects"])
@pytest.mark.parametrize("job", [JOB, OTHER_JOB], ids=str)
@pytest.mark.parametrize("has_no_fallback", [False, True])
def test_a_job_gives_up_only_its_own_objects_and_only_for_another(full, job, has_no_fallback):
    cache, versions, _ = full
    cache.registry.claims.claim(OTHER_JOB, [BUCKETS_ROOT + b"/other"])
    cache.store.hooks.asker = lambda _: Asker(job, has_no_fallback)

    if job == JOB and has_no_fallback and versions[0].path.startswith(BUCKETS_ROOT):
        begin(cache)
        assert here(cache, versions) == [False, True, True]
        assert versions[0].path not in cache.registry.claims.keys_of(JOB)
    else:
        with pytest.raises(NoSpace, match="claimed"):
            begin(cache)


@pytest.mark.parametrize("user", [ME, ANN], ids=["own", "another user's"])
def test_a_new_version_takes_the_room_of_the_old_one_of_its_user(full, user):
    cache, versions, _ = full
    new, _ = a_file(SIZE_BYTES, versions[1].path, 9)

    if user == ME:
        cache.downloads.begin(new, CHUNK_BYTES, user.name).discard()
    else:
        with pytest.raises(NoSpace, match="claimed"):
            cache.downloads.begin(new, CHUNK_BYTES, user.name)

    assert here(cache, versions) == [True, user != ME, True]
    assert new.path in cache.registry.claims.keys_of(JOB)


def test_a_hold_needs_a_job_unless_it_is_on_a_directory(open_cache):
    cache = open_cache()
    Tree("/nfs/set", {"a": b"a"}).get(cache)
    directory = cache.trees.disks()[0].all()[0].record.directory_id
    for path in (b"/nfs/held", b"/nfs/part"):
        store(cache, path, b"x")
    held, part = (version_of(path, b"x").version_id for path in (b"/nfs/held", b"/nfs/part"))

    cache.disks.hold(directory), cache.disks.hold(held, [JOB]), cache.disks.hold(part)

    stays = cache.why([directory, held, part])
    assert [stay.reasons for stay in stays.values()] == [{Use.HELD}, {Use.HELD}, set()]
    assert stays[part].is_part


def test_a_use_that_the_index_does_not_have_yet_makes_a_file_young(open_cache):
    cache = open_cache(min_age_s=3600)
    store(cache, b"/nfs/file", b"x")
    (disk,), key = cache.disks.all, version_of(b"/nfs/file", b"x").version_id
    disk.flush()
    with disk.index.database.transaction() as connection:
        connection.execute("UPDATE replica SET last_used_s = 1")

    disk.store.uses.note_used(key, time.time())

    assert cache.why([key])[key].reasons == {Use.YOUNG}


@pytest.mark.parametrize(
    ("ready", "claimed"),
    [("abc", "b"), ("a", "a"), ("", "ba")],
    ids=["all finished", "outermost finished", "none finished"],
)
def test_a_small_file_claims_one_finished_directory_or_else_all(open_cache, ready, claimed):
    cache = open_cache()
    Tree("/a", {"b/c/file": b"x", "b/c/other": b"y"}).get(cache)
    Tree("/a/b", {"c/file": b"x", "c/other": b"y"}).get(cache)
    Tree("/a/b/c", {"other": b"y"}, selection=b"without the file").get(cache)
    (disk,) = cache.trees.disks()
    copies = {cached.record.root[-1:].decode(): cached for cached in disk.all()}
    for name, cached in copies.items():
        cached.record.complete = name in ready

    _, *keys = disk.claim_keys(ME, b"/a/b/c/file")

    assert keys == [copies[name].record.claim_key for name in claimed]


def test_all_jobs_of_a_file_claim_the_directory_that_replaces_it(open_cache):
    cache = open_cache()
    file = store(cache, b"/nfs/set/a", b"older")
    for job in (JOB, OTHER_JOB):
        cache.claim_files(job, set(), ME, [bytes(file)])

    Tree("/nfs/set", {"a": b"a"}).get(cache)

    key = cache.trees.disks()[0].all()[0].record.directory_id
    assert cache.why([key])[key].claimed_by == {JOB, OTHER_JOB}


@pytest.mark.parametrize(
    ("job", "new_shards", "is_updated"), [(JOB, 6, True), (OTHER_JOB, 6, False), (JOB, 12, False)]
)
def test_a_resharded_directory_takes_the_room_of_its_own_jobs_copy(
    open_cache, job, new_shards, is_updated
):
    cache = open_cache(room_mib=10)
    old = {f"old{number}": LARGE for number in range(6)}
    new = {f"new{number}": LARGE for number in range(new_shards)}
    copy = Tree("/nfs/model", old).get(cache)
    cache.claim_directory(JOB, set(), ME, bytes(copy))
    cache.hooks.asker = lambda _: Asker(job, False)

    with suppress(NoSpace):
        Tree("/nfs/model", new).get(cache)

    assert content(copy) == (new if is_updated else old)


@pytest.mark.parametrize("keeper", ["another user's directory", "a file's claim", "a pin"])
def test_a_jobs_copy_stays_whole_if_its_eviction_would_free_too_little(open_cache, keeper):
    cache = open_cache(room_mib=10)
    old = {f"old{number}": LARGE for number in range(6)} | {"config": b"small"}
    copy = Tree("/nfs/model", old).get(cache)
    (cached,) = cache.trees.disks()[0].all()
    cache.claim_directory(JOB, set(), ME, bytes(copy))
    cache.hooks.asker = lambda _: Asker(JOB, False)
    if keeper == "a pin":
        for file in cached.record.large_files.values():
            cache.pin(file.version_id, ME.uid)
    elif keeper == "a file's claim":
        cache.claim_files(OTHER_JOB, set(), ME, [bytes(path) for path in copy.glob("old*")])
    else:
        anns = Tree("/nfs/model", old, user=ANN).get(cache)
        cache.claim_directory(Job(ANN.uid, "9"), set(), ANN, bytes(anns))

    with pytest.raises(NoSpace):
        Tree("/nfs/model", {f"new{number}": LARGE for number in range(6)}).get(cache)

    assert content(copy) == old


def test_a_claim_that_gives_way_adds_the_room_that_only_it_keeps(open_cache):
    cache = open_cache(room_mib=10)
    copy = Tree("/nfs/model", {"large": LARGE}).get(cache)
    (cached,), (disk,) = cache.trees.disks()[0].all(), cache.disks.all
    cached.record.used_s -= 60  # its file was used later, but is not young either

    def added_bytes():
        estimate = disk.estimates.attainable_bytes
        return estimate(unclaimed=cached.directory_id) - estimate()

    assert added_bytes() == 0

    cache.claim_directory(JOB, set(), ME, bytes(copy))

    assert len(LARGE) < added_bytes() < 2 * len(LARGE)
