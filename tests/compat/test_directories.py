"""The current code reads the snapshots and packs of each release."""

import io
import lzma

import msgspec
import pytest

from tests.compat import adapter, directories
from tests.compat.frozen import differences, load


@pytest.fixture
def release(release_with_directories):
    return release_with_directories


def test_an_old_snapshot_has_all_of_its_entries(release):
    entries = adapter.open_snapshot((release / "snapshot").read_bytes()).entries()

    for row, entry in zip(directories.rows(), entries, strict=True):
        assert msgspec.structs.astuple(entry)[: len(row)] == row


def test_an_old_snapshot_claims_no_order(release):
    assert adapter.open_snapshot((release / "snapshot").read_bytes()).orders == b""


def test_an_old_snapshot_names_the_same_packs(release):
    new = directories.describe((release / "snapshot").read_bytes())

    assert differences(load(release, "snapshots"), new) == []


def test_a_new_scan_is_split_into_the_same_packs(release):
    """The bytes of a snapshot depend on the zlib build, so they are not compared."""
    new = directories.describe(adapter.snapshot_of(directories.rows(), directories.SPARSE))

    assert differences(load(release, "snapshots"), new) == []


def test_old_packs_yield_every_small_file(release):
    packs = io.BytesIO(lzma.decompress((release / "packs.xz").read_bytes()))
    snapshot = adapter.open_snapshot((release / "snapshot").read_bytes())

    files = {}
    for segment in snapshot.segments:
        pack = packs.read(segment.pack_bytes)
        for offset, entry in segment.packed_files():
            files[entry.name] = pack[offset : offset + entry.size_bytes]

    assert packs.read() == b""
    assert files == {
        row[0]: directories.content(row[0], row[2])
        for row in directories.rows()
        if row[1] == directories.FILE and row[0] != b"a/large"
    }


def test_an_old_snapshot_keeps_its_rights_and_the_order_of_its_listings(release_since_0_15):
    data = (release_since_0_15 / "ordered_snapshot").read_bytes()
    snapshot = adapter.open_snapshot(data)

    for row, entry in zip(directories.ROWS_WITH_RIGHTS, snapshot.entries(), strict=True):
        assert msgspec.structs.astuple(entry)[: len(row)] == row
    for directory, names in directories.LISTINGS.items():
        assert adapter.listed_order(snapshot, directory, names) == names
    old = load(release_since_0_15, "ordered_snapshots")
    assert differences(old, directories.describe(data)) == []
