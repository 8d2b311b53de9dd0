"""The stored order of listings."""

import zlib

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmcache.directories.logic.orders import OrderedDirectory, Orders
from swarmcache.engine.wire.snapshot import (
    MAGIC,
    Entry,
    Kind,
    Snapshot,
    encode_snapshot,
    with_originals,
)
from swarmcache.errors import BadMessage
from swarmcache.run.logic.mounts import NAME_BYTES, names_fit_in_memory

ENTRIES = [Entry(name, Kind.FILE, 1) for name in (b"a", b"b", b"c")]


def encoded(listings):
    orders = Orders()
    for directory, listing in listings.items():
        orders.add(directory, listing)
    return orders.encode()


@given(st.dictionaries(st.binary(max_size=3), st.lists(st.binary(max_size=3), unique=True)))
def test_sorted_names_return_to_the_order_of_their_listing(listings):
    data = encoded(listings)

    assert data == encoded(dict(reversed(listings.items())))
    for directory, listing in listings.items():
        names = sorted(listing)
        assert Orders.decode(data).arrange(directory, names)
        assert names == listing


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"no zlib",
        encoded({b"other": [b"b", b"a"]}),
        encoded({b"": [b"b", b"gone", b"a"]}),
        *(zlib.compress(msgspec.msgpack.encode({b"": it})) for it in ([0, 0], [1, 2], "text")),
    ],
)
def test_an_order_that_is_missing_or_does_not_suit_the_names_is_unknown(data):
    assert not Orders.decode(data).arrange(b"", [b"a", b"b"])


def test_a_directory_with_one_entry_stores_no_order():
    assert encoded({b"": [b"only"]}) == b""


def test_a_removed_tree_leaves_no_orders():
    orders = Orders()
    for directory in (b"a", b"a/b", b"ab"):
        orders.add(directory, [b"2", b"1"])

    orders.remove_tree(b"a")

    assert orders.encode() == encoded({b"ab": [b"2", b"1"]})


def test_the_order_changes_no_segment_and_survives_a_revision():
    orders = encoded({b"": [b"c", b"a", b"b"]})
    plain, ordered = (Snapshot(encode_snapshot(ENTRIES, None, each)) for each in (b"", orders))

    assert plain.data.startswith(MAGIC) and plain.orders == b""
    assert ordered.segments == plain.segments
    assert with_originals(ordered, {b"a": "it keeps changing"}, omit=False).orders == orders


def test_the_stored_form_of_an_order_stays_readable():
    stored = bytes.fromhex(
        "737763536e6170320e00000078016b3cc23089910100089801d92000000078019b34e708632223230303"
        "c3a1230c471818fe1f020a24a1080000d30a0c32"
    )
    snapshot = Snapshot(stored)
    names = [entry.name for entry in snapshot.entries()]

    assert Orders.decode(snapshot.orders).arrange(b"", names) and names == [b"b", b"a"]


def test_a_snapshot_that_ends_within_its_orders_is_refused():
    data = encode_snapshot(ENTRIES, None, encoded({b"": [b"c", b"a", b"b"]}))

    with pytest.raises(BadMessage, match="truncated"):
        Snapshot(data[:14])


@pytest.mark.parametrize(
    ("name", "earlier", "fits"), [(b"x", 0, True), (b"x", 20, False), (b"x" * 40, 0, False)]
)
def test_the_names_of_all_overlays_take_at_most_a_tenth_of_the_memory(name, earlier, fits):
    directories = [OrderedDirectory(b"", [name] * 990, set())]

    assert names_fit_in_memory(directories, earlier, 10 * 1000 * NAME_BYTES) == fits
