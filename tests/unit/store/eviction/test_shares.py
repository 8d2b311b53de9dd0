"""Fair shares and the limit per user, on a real disk. The users differ only in their names."""

from __future__ import annotations

import os
import random
import sqlite3
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from swarmcache.chunks import CHUNK_SIZE_MIN_BYTES, FileVersion
from swarmcache.engine.layout.user_tree import User
from swarmcache.errors import NoSpace, ReasonCode
from swarmcache.store.eviction.kept_directories import LastLook
from swarmcache.store.eviction.victims import CHOICE_PER_USER_MIN
from swarmcache.store.index.cache_index import CacheIndex
from swarmcache.store.index.rows import Replica, Trust
from swarmcache.store.node.extraction import Extractions
from swarmcache.store.room.space import Demand
from swarmcache.system.files.disk_calls import Stamp
from swarmcache.values.locations import BUCKETS_ROOT
from tests.support.directories.cached_trees import MIB, Tree
from tests.support.disk_helpers import CHUNK_BYTES, a_file, fill, make_old
from tests.support.store.shares import ANN, BEN, CY, FILE_BYTES, SIZE_BYTES, Node, file


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    with ExitStack() as stack:
        yield Node(tmp_path, stack)


@pytest.mark.parametrize("link", [True, False], ids=["get", "prefetch"])
def test_a_second_user_gets_half_of_a_full_cache(node: Node, link: bool) -> None:
    node.open(6)
    node.get(ANN, *range(6), link=link)
    with pytest.raises(NoSpace, match=r"cache\.min_age"):
        node.get(ANN, 6)

    node.get(BEN, 10, 11, 12)

    for user in (ANN, BEN):
        with pytest.raises(NoSpace):
            node.get(user, 13)
    assert node.cached() == [3, 4, 5, 10, 11, 12]


def test_open_held_and_pinned_copies_stay_above_the_share(node: Node) -> None:
    node.open(4)
    paths = node.get(ANN, 0, 1, 2, 3)
    node.cache.disks.hold(file(1)[0].version_id)
    node.cache.pin(file(2)[0].version_id, ANN.uid)

    with paths[0].open():
        node.get(BEN, 10)
        with pytest.raises(NoSpace, match=r"40\.0 KiB are young"):
            node.get(BEN, 11)

    assert node.cached() == [0, 1, 2, 10]


def test_copies_of_the_last_minutes_stay_above_the_share(node: Node) -> None:
    node.open(4, idle_s=300.0)
    node.get(ANN, 0, 1, 2, 3)
    node.open(4, idle_s=300.0)
    make_old(node.root / "0", file(0)[0], file(2)[0], age_s=600.0)
    node.get(ANN, 0)  # recorded only in memory

    node.get(BEN, 10)

    with pytest.raises(NoSpace):
        node.get(BEN, 11)
    assert node.cached() == [0, 1, 3, 10]


def test_a_user_within_the_share_keeps_old_and_shared_copies(node: Node) -> None:
    node.open(6)
    node.get(CY, 0, 1)
    node.get(ANN, 1, 2, 3, 4, 5)
    node.open(6)
    make_old(node.root / "0", file(0)[0])

    node.get(BEN, 10)

    assert node.cached() == [0, 1, 3, 4, 5, 10]


def test_each_disk_is_shared(node: Node) -> None:
    node.open(2, disks=2)
    node.get(ANN, 0, 1, 2, 3)

    node.get(BEN, 10, 11)

    for directory in node.cache.disks.all:
        assert directory.account.charges() == {"ann": FILE_BYTES, "ben": FILE_BYTES}


def test_the_estimate_of_room_includes_what_others_give_up(node: Node) -> None:
    node.open(6)
    node.get(ANN, *range(6))

    assert node.cache.room([], "ann")[1] < SIZE_BYTES
    assert 3 * SIZE_BYTES <= node.cache.room([], "ben")[1] < 5 * FILE_BYTES


def test_directories_and_private_directories_make_room_and_get_it(node: Node) -> None:
    node.open(8 * MIB // FILE_BYTES)
    build = Extractions(node.cache.trees).begin(ANN, b"unpacked", 3 * MIB, 2)
    Path(os.fsdecode(build.path), "data").write_bytes(bytes(3 * MIB))
    private = Path(os.fsdecode(build.commit()))
    large = Tree("/nfs/large", {"large": bytes(4 * MIB), "small": b"x"}, user=ANN).get(node.cache)

    bens = Tree("/nfs/ben", {"large": b"b" * 2 * MIB, "small": b"y"}, user=BEN).get(node.cache)
    assert (private.exists(), large.exists(), bens.exists()) == (False, True, True)

    Extractions(node.cache.trees).begin(CY, b"unpacked", 3 * MIB, 2).abort()
    assert (large.exists(), bens.exists()) == (False, True)


def test_a_young_directory_does_not_take_the_files_of_others_with_it(node: Node) -> None:
    node.open(9 * MIB // FILE_BYTES)
    shared = b"s" * 2 * MIB
    anns = Tree("/nfs/d", {"own": bytes(6 * MIB), "shared": shared}, user=ANN).get(node.cache)
    [[entry]] = filter(None, node.cache.entries(b"/nfs/d/shared"))
    version = node.cache.source_of(FileVersion(entry.copies[0], 0, 0))
    cys = Path(node.cache.lookup(version, CY))

    Extractions(node.cache.trees).begin(BEN, b"unpacked", 2 * MIB, 2).abort()

    assert cys.read_bytes() == shared
    assert not (anns / "shared").exists()
    assert list(node.cache.charges()) == ["cy"]


# --- the limit per user --------------------------------------------------------------------------


def test_a_user_at_the_limit_replaces_their_own_idle_copies(node: Node) -> None:
    node.open(20, limit=3)
    node.get(BEN, 10)
    node.get(ANN, 0, 1, 2, 3, 4)

    assert node.cached() == [2, 3, 4, 10]


def test_at_the_limit_a_shared_copy_loses_only_the_link(node: Node) -> None:
    node.open(20, limit=2)
    [bens], [anns, _] = node.get(BEN, 0), node.get(ANN, 0, 1)

    node.get(ANN, 2)

    assert (bens.exists(), anns.exists(), node.cached()) == (True, False, [0, 1, 2])
    assert node.cache.lookup(file(0)[0], BEN) == str(bens)


def test_the_limit_counts_pins_and_downloads_and_names_its_setting(node: Node) -> None:
    node.open(20, limit=2)
    node.get(ANN, 0)
    node.cache.pin(file(0)[0].version_id, ANN.uid)
    node.cache.disks.hold(file(1)[0].version_id)  # a client waits for it
    node.cache.begin(file(1)[0], CHUNK_BYTES, "ann")
    small = [a_file(100, b"/nfs/small/%d" % number)[0] for number in range(2)]

    for refused in (
        lambda: node.get(ANN, 2),
        lambda: node.cache.begin_batch(small, CHUNK_SIZE_MIN_BYTES, "ann"),
        lambda: Tree("/nfs/d", {"a": b"a"}, user=ANN).get(node.cache),
        lambda: Extractions(node.cache.trees).begin(ANN, b"unpacked", 1, 1),
    ):
        with pytest.raises(NoSpace, match=r"cache\.max_usage_per_user") as raised:
            refused()
        assert raised.value.reason_code == ReasonCode.USER_LIMIT
    node.get(BEN, 10, 11)


@pytest.mark.parametrize("requester", [ANN, BEN])
@pytest.mark.parametrize("count", [4, 2 * CHOICE_PER_USER_MIN])
def test_an_unfinished_directory_goes_before_the_copies_that_a_job_has_got(node, requester, count):
    room = count + 3
    if requester == ANN:
        node.open(10 * room, limit=room)
    else:
        node.open(room)
    node.get(ANN, *range(count))
    tree = Tree("/nfs/d", {name: bytes(SIZE_BYTES) for name in "ab"}, user=ANN)
    build = tree.begin(node.cache)
    tree.fill(node.cache, build)
    build.abort()

    node.get(requester, 1000, 1001)

    assert node.cached() == [*range(count), 1000, 1001]


def test_at_the_limit_an_idle_copy_goes_before_a_later_download(node: Node) -> None:
    node.open(20, limit=4)
    node.get(ANN, 0)
    time.sleep(0.02)  # the clock of file times lags
    version, data = a_file(2 * FILE_BYTES, b"/nfs/f/1")
    download = node.cache.begin(version, CHUNK_BYTES, "ann")
    awaited, _ = a_file(FILE_BYTES, b"/nfs/f/2")
    node.cache.disks.hold(awaited.version_id)  # only such a request may end a download
    assert node.cached() == [0]

    node.cache.begin(awaited, CHUNK_BYTES, "ann")

    fill(download, data).publish([ANN])
    assert node.cached() == [1]


def test_a_file_above_the_limit_evicts_nothing(node: Node) -> None:
    node.open(20, limit=2)
    node.get(ANN, 0, 1)

    with pytest.raises(NoSpace, match=r"but cache\.max_usage_per_user leaves"):
        node.cache.begin(a_file(3 * FILE_BYTES)[0], CHUNK_BYTES, "ann")

    assert node.cached() == [0, 1]


def test_a_user_at_the_limit_loses_nothing_if_the_file_cannot_fit(node: Node) -> None:
    node.open(6, limit=5)
    node.get(ANN, 0, 1, 2)
    node.get(BEN, 10, 11, 12)

    with pytest.raises(NoSpace, match="not enough free space") as raised:
        node.cache.begin(a_file(4 * FILE_BYTES)[0], CHUNK_BYTES, "ann")

    assert raised.value.reason_code == ReasonCode.NO_SPACE
    assert node.cached() == [0, 1, 2, 10, 11, 12]


def test_at_the_limit_outdated_and_streamed_copies_go_at_once(node: Node) -> None:
    node.open(20, limit=1, idle_s=300.0)
    node.get(ANN, 0)
    newer, data = a_file(SIZE_BYTES, file(0)[0].path, seed=99)
    node.cache.note_streamed(newer.version_id)

    fill(node.cache.begin(newer, CHUNK_BYTES, "ann"), data).publish([ANN])
    node.get(ANN, 1)

    assert node.cached() == [1]


def test_a_directory_at_the_limit_replaces_the_users_older_one(node: Node) -> None:
    node.open(64 * MIB // FILE_BYTES, limit=3 * MIB // FILE_BYTES)
    files = {str(number): bytes([number]) * (MIB // 8) for number in range(16)}

    first, second = (Tree(root, files, user=ANN).get(node.cache) for root in ("/nfs/a", "/nfs/b"))

    assert (first.exists(), second.exists()) == (False, True)


# --- the account in the index --------------------------------------------------------------------


def test_the_charges_follow_every_change_and_are_added_to_an_older_index(tmp_path: Path) -> None:
    rng, path = random.Random(1), str(tmp_path / "index.sqlite")
    users = [User(1, "ann"), User(2, "ann"), User(3, "ben")]
    expected: dict[bytes, set[User]] = {}

    def check(index: CacheIndex) -> None:
        names = {each: {user.name for user in linked} for each, linked in expected.items()}
        counts = Counter(name for some in names.values() for name in some)
        assert sorted(index.usage()) == sorted((name, n, 7 * n) for name, n in counts.items())
        for name in counts:
            rows = [row for page in index.eviction_pages(time.time(), name) for row in page]
            everything = [row for page in index.eviction_pages(time.time()) for row in page]
            assert rows == [row for row in everything if name in names[row[1]]]

    with closing(CacheIndex(path)) as index:
        for _ in range(400):
            version_id, user = bytes([rng.randrange(12)]), rng.choice(users)
            linked, step = expected.get(version_id), rng.randrange(5)
            if linked is None:
                row = (version_id, b"/f", 1, 7, Trust.DOUBTFUL, Stamp(1, 1, 1, 1), 1.0, 1.0, 1.0)
                index.insert([Replica(*row)], requester=user.name)
                expected[version_id] = {User(-1, user.name)}
            elif step < 2:
                index.doubt(version_id, [user])
                expected[version_id] = {user, *(each for each in linked if each.uid >= 0)}
            elif step == 2:
                index.unlink(version_id, user)
                linked.discard(user)
            elif step == 3:
                index.touch({version_id: rng.random()})
            else:
                index.delete(version_id)
                del expected[version_id]
            check(index)

    with closing(sqlite3.connect(path)) as older:
        query = "SELECT type, name FROM sqlite_master WHERE sql GLOB '*charge*' OR name = ?"
        for kind, name in older.execute(f"{query} OR name = ?", ("usage", "requester")).fetchall():
            older.execute(f"DROP {kind} IF EXISTS {name}")
        older.execute("PRAGMA user_version = 2")
    expected = {each: linked & set(users) for each, linked in expected.items()}
    with closing(CacheIndex(path)) as index:
        assert not index.database.lost
        check(index)


def test_a_refusal_at_the_limit_names_what_keeps_the_users_own_copies(node: Node) -> None:
    node.open(8, limit=2)
    node.get(BEN, 10, 11)
    node.get(ANN, 0, 1)
    for number in (0, 1):
        node.cache.pin(file(number)[0].version_id, ANN.uid)
    for number in (10, 11):
        node.cache.disks.hold(file(number)[0].version_id)

    with pytest.raises(NoSpace, match="of yours are pinned: remove pins") as anns:
        node.get(ANN, 2)
    with pytest.raises(NoSpace, match="of yours are in use") as bens:
        node.get(BEN, 12)

    assert set(+anns.value.refusal.kept.sizes) == {"pinned"}
    assert set(+bens.value.refusal.kept.sizes) == {"in_use"}


def test_the_cached_part_of_a_mount_is_not_blamed_for_the_rest(node: Node) -> None:
    node.open(4)
    node.get(ANN, 0)
    node.cache.pin(file(0)[0].version_id, ANN.uid)
    node.get(BEN, 10, 11, 12)
    rest = Demand(file(13)[0], FILE_BYTES // 2, user="ben", taken_bytes=3 * FILE_BYTES)

    assert node.cache.disks.all[0].evictor.refusal_of_mounts(rest).obstacle == "pinned"


@pytest.mark.parametrize("limit", [None, 4], ids=["full", "at the limit"])
def test_an_extraction_does_not_take_its_archive_for_an_outdated_version(node: Node, limit) -> None:
    node.open(8 if limit else 4, limit=limit, idle_s=3600.0)
    node.get(ANN, 0, 1, 2)
    archive = file(0)[0].path

    with pytest.raises(NoSpace, match=f"{archive.decode()} needs"):
        Extractions(node.cache.trees).begin(ANN, b"unpacked", 3 * FILE_BYTES // 2, 1, archive)

    assert node.cached() == [0, 1, 2]


@pytest.mark.parametrize("is_directory", [False, True], ids=["file", "directory"])
def test_unpin_is_the_remedy_only_for_pins_that_nobody_else_has(node: Node, is_directory) -> None:
    node.open(2 * MIB // FILE_BYTES)
    version, data = a_file(3 * MIB // 2, b"/nfs/large")
    if is_directory:
        Tree("/nfs/d", {"large": data, "small": b"x"}, user=ANN).get(node.cache)
    else:
        fill(node.cache.begin(version, CHUNK_BYTES, ANN.name), data).publish([ANN])

    def remedy_after_pin(uid: int) -> str:
        (disk,) = node.cache.disks.all
        if is_directory:
            disk.registry.all()[0].record.pinned_by.append(uid)
        else:
            node.cache.pin(version.version_id, uid)
        disk.evictor.last_look = LastLook()
        with pytest.raises(NoSpace, match="are pinned") as raised:
            node.cache.begin(a_file(MIB, b"/nfs/new")[0], CHUNK_BYTES, ANN.name)
        return raised.value.remedy

    assert "unpin" in remedy_after_pin(ANN.uid)
    assert "unpin" not in remedy_after_pin(ANN.uid + 1)


@pytest.mark.parametrize("limit", [None, 24], ids=["full", "at the limit"])
def test_an_archive_is_not_told_to_wait_for_its_own_extraction(node: Node, limit) -> None:
    node.open(64 if limit else 24, limit=limit)
    archive, _ = a_file(16 * FILE_BYTES, b"/nfs/a.tgz")
    other, _ = a_file(16 * FILE_BYTES, b"/nfs/b.tgz")
    build = Extractions(node.cache.trees).begin(ANN, b"a", archive.size_bytes, 1, archive.path)

    with pytest.raises(NoSpace, match=r"or more, but cache\.max_usage\w* leaves"):
        node.cache.begin(archive, CHUNK_BYTES, ANN.name)
    with pytest.raises(NoSpace, match="are being fetched"):
        node.cache.begin(other, CHUNK_BYTES, ANN.name)
    build.abort()


def test_iter_files_is_the_remedy_for_a_prefix_but_not_for_one_large_object(node: Node) -> None:
    node.open(4)
    large, _ = a_file(MIB, BUCKETS_ROOT + b"/host/data/large")

    with pytest.raises(NoSpace, match="leaves") as of_object:
        node.cache.begin(large, CHUNK_BYTES, ANN.name)
    with pytest.raises(NoSpace, match="leaves") as of_prefix:
        Tree(f"{BUCKETS_ROOT.decode()}/host/data/set", {"a": bytes(MIB)}, user=ANN).get(node.cache)

    assert "iter_files" not in of_object.value.remedy
    assert "iter_files" in of_prefix.value.remedy
