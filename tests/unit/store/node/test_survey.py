"""What ``replicas`` lists on one node, and that ``forget`` names the same."""

import os
import subprocess
from types import SimpleNamespace

import pytest
from blake3 import blake3

from swarmcache.engine.logic.claims import Job
from swarmcache.engine.wire.control import KeptReplica, ReplicaUser, SurveyReplicas
from swarmcache.store.directories import additions, job_files
from swarmcache.store.node.survey import Survey, matcher
from swarmcache.system.files import in_use
from swarmcache.tools.cache.replica_list import ReplicaList
from swarmcache.tools.cache.user_queries import is_same_user
from swarmcache.values.usage import Use
from tests.support.directories.cached_trees import Tree, open_cache, store, version_of
from tests.support.disk_helpers import ME, User

__all__ = ["open_cache"]  # fixture
ANN = User(ME.uid + 54321, str(ME.uid + 54321))  # no account, so a pin has that name too
LARGE = bytes((1 << 20) + 1)
FILES = {"small": b"1", "sub/small": b"22", "sub/large": LARGE}
LARGE_KEY = version_of(b"/nfs/set/sub/large", LARGE).version_id


def survey(cache, *paths, caller=None, per_file=False):
    users, uid = ([caller.name], caller.uid) if caller else ([], None)
    pages = Survey(cache.disks, SurveyReplicas(list(paths), users, per_file, uid)).pages()
    return [each for page in pages for each in page]


@pytest.mark.parametrize(
    ("paths", "expected"),
    [
        ([], [(b"/nfs/set", 3, len(LARGE) + 3)]),
        ([b"/nfs/set/sub", b"/nfs/set/sub/small"], [(b"/nfs/set/sub", 2, len(LARGE) + 2)]),
        ([b"/nfs/set/small"], [(b"/nfs/set/small", None, 1)]),
        ([b"/nfs/set/sub/large"], [(b"/nfs/set/sub/large", None, len(LARGE))]),
        ([b"/nfs/set/missing", b"/nfs/se"], []),
    ],
)
def test_a_directory_or_its_part_is_one_item_with_what_forget_drops(open_cache, paths, expected):
    cache = open_cache()
    Tree("/nfs/set", FILES).get(cache)

    listed = survey(cache, *paths)
    files = survey(cache, *paths, per_file=True)

    assert [(each.path, each.files, each.size_bytes) for each in listed] == expected
    dropped = sum(page.dropped for page in cache.forget(matcher(paths), 0.0))
    assert len(files) == dropped == sum(each.files or 1 for each in listed)


def dropped_bytes(cache, **options):
    return sum(page.dropped_bytes for page in cache.forget(matcher([]), 0.0, **options))


@pytest.mark.parametrize("caller", [None, ME])
@pytest.mark.parametrize("command", ["replicas", "forget"])
def test_the_size_of_a_directory_includes_what_a_job_has_just_added(open_cache, command, caller):
    cache = open_cache()
    checkpoint = Tree("/nfs/set", {"a": b"1"}).get(cache) / "last.pt"
    checkpoint.write_bytes(os.urandom(300_000))
    expected_bytes = 1 + 512 * checkpoint.stat().st_blocks

    if command == "replicas":
        (item,) = survey(cache, caller=caller)
        assert item.size_bytes == item.own_bytes == expected_bytes
    else:
        assert dropped_bytes(cache, user=caller) == expected_bytes


def test_forget_does_not_count_the_added_files_that_it_leaves(open_cache, monkeypatch):
    cache = open_cache()
    checkpoint = Tree("/nfs/set", {"a": b"1"}).get(cache) / "last.pt"
    checkpoint.write_bytes(os.urandom(300_000))
    monkeypatch.setattr(job_files, "running_claimants", lambda *_: {Job(ME.uid, "7")})

    assert dropped_bytes(cache, force=True) == 1
    assert checkpoint.exists()


def test_queries_use_the_last_count_once_the_walks_have_had_their_share(open_cache, monkeypatch):
    cache = open_cache()
    copy = Tree("/nfs/set", {"a": b"1"}).get(cache)
    (copy / "first.pt").write_bytes(os.urandom(300_000))
    (counted,) = survey(cache, caller=ME)
    (copy / "second.pt").write_bytes(os.urandom(300_000))
    monkeypatch.setattr(additions, "TOKENS_MAX", 0)

    (item,) = survey(cache, caller=ME)

    assert item.size_bytes == dropped_bytes(cache, user=ME) == counted.size_bytes > 300_000


def test_a_large_file_has_its_own_item_for_what_its_directory_does_not_tell(open_cache):
    cache = open_cache()
    Tree("/nfs/set", FILES).get(cache)
    store(cache, b"/nfs/set/sub/large", LARGE, ANN)
    assert [user.user for user in survey(cache)[1].users] == [ANN.name]

    cache.pin(LARGE_KEY, ME.uid)

    assert ReplicaUser(ME.name, Use.PINNED) in survey(cache)[1].users


@pytest.mark.parametrize("unused_s", [0.0, None])
@pytest.mark.parametrize("user", [None, ME])
def test_forget_names_a_pinned_directory_once(open_cache, user, unused_s):
    cache = open_cache()
    Tree("/nfs/set", FILES).get(cache)
    cache.trees.disks()[0].all()[0].record.pinned_by = [ME.uid]

    pages = cache.forget(matcher([]), unused_s, user=user)

    kept = [kept for page in pages for kept in page.kept]
    assert kept == [KeptReplica(b"/nfs/set", Use.PINNED, files=3)]


def test_forget_counts_the_selected_files_of_a_part_that_stays(open_cache):
    cache = open_cache()
    Tree("/nfs/set", FILES).get(cache)
    cache.trees.disks()[0].all()[0].record.pinned_by = [ME.uid]

    pages = cache.forget(matcher([b"/nfs/set/sub"]), 0.0)

    assert [kept.files for page in pages for kept in page.kept] == [2]


def test_a_directory_that_an_admin_has_pinned_is_pinned_for_its_owner(open_cache):
    cache = open_cache()
    Tree("/nfs/set", FILES).get(cache)
    cache.trees.disks()[0].all()[0].record.pinned_by = [ANN.uid]

    assert [each.users for each in survey(cache, caller=ME)] == [[ReplicaUser(ME.name, Use.PINNED)]]


def test_the_total_counts_small_files_for_each_user_and_large_ones_once(open_cache, capfd):
    cache, listing = open_cache(), ReplicaList()
    for user in (ME, ANN):
        Tree("/nfs/set", {"small": bytes(1 << 20), "large": bytes(4 << 20)}, user=user).get(cache)

    listing.add("node", survey(cache))
    listing.print_table()

    assert "total: 2 files, 5.0 MiB; with all replicas 6.0 MiB" in capfd.readouterr().out


def prefetch_file(cache, path, data, user):
    """Bring a file as a prefetch does, without a link."""
    version = version_of(path, data)
    if not cache.renew(version.version_id):
        partial = cache.begin(version, 2 << 20, user.name)
        partial.write_chunk(0, data, blake3(data).digest())
        partial.publish([])
    cache.note_prefetched(version.version_id, user.name)


def stage(cache, tree):
    build = tree.begin(cache)
    for index in build.segments:
        build.unpack(index, tree.pack(index))
    build.stage()


@pytest.mark.parametrize(("paths", "files"), [([], 3), ([b"/nfs/set/sub"], 2)])
@pytest.mark.parametrize("has_large", [True, False])
def test_a_prefetched_directory_counts_each_file_once(open_cache, has_large, paths, files):
    cache = open_cache()
    stage(cache, Tree("/nfs/set", FILES))
    prefetch_file(cache, b"/nfs/set/sub/large", LARGE, ME if has_large else ANN)

    listed = survey(cache, *paths, caller=ME)
    dropped = sum(page.dropped for page in cache.forget(matcher(paths), 0.0, user=ME))

    assert [each.files for each in listed] == [dropped] == [files if has_large else files - 1]


@pytest.mark.parametrize("users", [(ME, ANN), (ANN, ME)], ids=["first", "second"])
def test_each_user_can_forget_a_directory_that_two_have_prefetched(open_cache, users):
    cache = open_cache()
    for user in (ME, ANN):
        stage(cache, Tree("/nfs/set", FILES, user=user))
        prefetch_file(cache, b"/nfs/set/sub/large", LARGE, user)

    for user in users:
        assert [each.files for each in survey(cache, caller=user)] == [3]
        pages = list(cache.forget(matcher([]), 0.0, user=user))
        assert (sum(page.dropped for page in pages), survey(cache, caller=user)) == (3, [])
        assert not any(page.kept for page in pages)
    assert survey(cache) == []


def test_forget_names_a_young_prefetched_directory_once(open_cache):
    cache = open_cache(min_age_s=3600.0)
    stage(cache, Tree("/nfs/set", FILES))
    prefetch_file(cache, b"/nfs/set/sub/large", LARGE, ME)

    kept = [kept for page in cache.forget(matcher([]), None) for kept in page.kept]

    assert kept == [KeptReplica(b"/nfs/set", Use.YOUNG, files=3)]


@pytest.mark.parametrize("is_first", [True, False], ids=["other first", "other last"])
@pytest.mark.parametrize("own", ["prefetch", "link", "directory"])
def test_what_another_user_has_prefetched_stays_until_they_forget_it(open_cache, own, is_first):
    cache, path = open_cache(), b"/nfs/set/sub/large"
    of_me = {
        "prefetch": lambda: prefetch_file(cache, path, LARGE, ME),
        "link": lambda: store(cache, path, LARGE),
        "directory": lambda: Tree("/nfs/set", {"sub/large": LARGE}).get(cache),
    }
    steps = [of_me[own], lambda: prefetch_file(cache, path, LARGE, ANN)]
    for step in reversed(steps) if is_first else steps:
        step()
    assert [len(survey(cache, caller=user)) for user in (ME, ANN)] == [1, 1]

    def forget(user):
        pages = list(cache.forget(matcher([]), 0.0, force=True, user=user))
        return sum(page.dropped for page in pages), [kept for page in pages for kept in page.kept]

    assert forget(ME) == (1, [])
    assert [len(survey(cache, caller=user)) for user in (ME, ANN)] == [0, 1]
    assert cache.disks.in_use[0].index.charged([LARGE_KEY]) == {LARGE_KEY: (ANN.name,)}
    assert forget(ANN) == (1, [])
    assert survey(cache) == []


@pytest.mark.parametrize("per_file", [False, True])
def test_a_caller_sees_no_directory_pin_or_use_of_another(open_cache, monkeypatch, per_file):
    monkeypatch.setattr(in_use, "SEEN_MAX_S", 0)
    cache = open_cache()
    copy = Tree("/nfs/set", FILES).get(cache)
    store(cache, b"/nfs/set/sub/large", LARGE, ANN)
    (before,) = survey(cache, caller=ANN, per_file=per_file)
    cache.trees.disks()[0].all()[0].record.pinned_by = [ME.uid, ANN.uid]
    cache.pin(LARGE_KEY, ME.uid)
    with open(copy / "sub/large") as file:
        reader = subprocess.Popen("cat", stdin=subprocess.PIPE, stderr=file)

    with reader:
        (after,) = survey(cache, caller=ANN, per_file=per_file)

    assert (after.path, after.users) == (b"/nfs/set/sub/large", before.users)
    assert [user.user for user in after.users] == [ANN.name]


@pytest.mark.parametrize(
    ("uid", "name", "is_same"),
    [
        (ANN.uid, ANN.name, True),
        (ANN.uid + 1, "unknown-on-this-node", True),
        (ANN.uid, "unknown-on-this-node", True),
        (ANN.uid + 1, ANN.name, False),
        (ME.uid, ANN.name, False),
        (ME.uid, "unknown-on-this-node", False),
    ],
)
def test_a_node_serves_a_caller_only_if_name_and_uid_agree(open_cache, uid, name, is_same):
    cache = open_cache()
    store(cache, b"/nfs/file", b"1", ANN)

    assert is_same_user(cache, uid, name) == is_same


def test_a_caller_is_not_served_if_its_uid_is_the_name_of_another_user():
    uid = ANN.uid + 1
    cache = SimpleNamespace(user_named=lambda name: ANN if name == str(uid) else User(-1, name))

    assert not is_same_user(cache, uid, "unknown-on-this-node")
