"""The snapshot format and the planning of packs."""

import random
import zlib

import pytest
from msgspec.structs import replace

from swarmcache.engine.wire.snapshot import (
    PACK_MAX_BYTES,
    DirectorySource,
    Entry,
    Kind,
    Snapshot,
    encode_segment,
    encode_snapshot,
    with_originals,
)
from swarmcache.errors import BadMessage


def files(count, size_bytes):
    return [Entry(b"f%06d" % n, Kind.FILE, size_bytes, n, n, n) for n in range(count)]


def packs(entries):
    return {each.pack_digest for each in Snapshot(encode_snapshot(entries)).segments}


@pytest.mark.parametrize("size_bytes", [0, 16 << 10, 1 << 20, 1 << 30])
def test_round_trip_with_bounded_packs(size_bytes):
    entries = files(3000, size_bytes)
    snapshot = Snapshot(encode_snapshot(entries))
    assert list(snapshot.entries()) == entries
    assert (snapshot.files, snapshot.size_bytes) == (3000, 3000 * size_bytes)
    assert max(each.pack_bytes for each in snapshot.segments) <= PACK_MAX_BYTES


def test_the_data_of_sparse_files_changes_no_entry_and_follows_the_zlib_stream():
    entries = files(3, 1 << 30)
    snapshot = Snapshot(encode_snapshot(entries, {b"f000001": 4096, b"absent": 0}))

    assert snapshot.sparse == {b"f000001": 4096} and list(snapshot.entries()) == entries
    as_released = zlib.decompressobj().decompress(snapshot.segments[0].data)
    assert as_released == zlib.decompress(encode_segment(entries))
    assert with_originals(snapshot, {b"f000000": "why"}, omit=False).sparse == snapshot.sparse
    with pytest.raises(BadMessage):
        Snapshot(encode_snapshot(entries, {b"f000001": -1}))


def test_a_change_affects_only_the_packs_around_it():
    entries = files(5000, 16 << 10)
    before = packs(entries)
    assert 10 <= len(before) <= 40
    for index in random.Random(1).sample(range(5000), 5):
        touched = list(entries)
        touched[index] = replace(entries[index], ctime_ns=-1)
        assert len(packs(touched) - before) == 1
        assert len(packs(entries[:index] + entries[index + 1 :]) - before) <= 2


@pytest.mark.parametrize(
    "entries",
    [
        [Entry(b"..", Kind.DIRECTORY)],
        [Entry(b"/etc", Kind.DIRECTORY)],
        [Entry(b"a", Kind.SYMLINK, target=b"/etc"), Entry(b"a/passwd", Kind.FILE)],
        [Entry(b"a", Kind.DIRECTORY), Entry(b"a", Kind.SYMLINK, target=b"/etc")],
        [Entry(b"a", Kind.HARD_LINK, target=b"../x")],
        [Entry(b"a", Kind.FILE, source=b"/x/../y")],
    ],
)
def test_names_that_leave_the_tree_are_rejected(entries):
    with pytest.raises(BadMessage, match="invalid entry"):
        Snapshot(encode_snapshot(entries))


def test_truncated_snapshot_is_rejected():
    with pytest.raises(BadMessage, match="truncated"):
        Snapshot(encode_snapshot(files(3, 1))[:-1])


def test_users_never_share_a_pack():
    (segment,) = Snapshot(encode_snapshot(files(3, 1))).segments
    ids = {DirectorySource(b"/data", uid).pack_version(segment).version_id for uid in (0, 1000)}
    assert len(ids) == 2
