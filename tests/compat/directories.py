"""A sample snapshot with its packs."""

import lzma

from blake3 import blake3

from tests.compat import adapter, wire

TIME_NS = 1_700_000_000_123_456_789
DIRECTORY, FILE, HARD_LINK, SYMLINK, ORIGINAL = range(5)
SOURCES = {
    "directory": (b"/nfs/corpus\xff", 1000, "", "name:12", b""),
    "list": (b"/nfs/corpus", 1000, "", "name:12", bytes(range(32))),
    "local": (b"/data", 0, "host", "host:8:1:0:12", b""),
    "base Python": (b"/nfs/python", 1000, "", "name:12", b"", (b"lib/site-packages",)),
}
SPARSE = {b"a/large": 4096}  # the bytes of data
# Entries with their mode, their group and whether only the owner can run them.
ROWS_WITH_RIGHTS = [
    (b"a", DIRECTORY, 0, TIME_NS, 0, 0, False, b"", b"", 0o2750, 100, False),
    (b"a/large", FILE, 2 << 20, TIME_NS, TIME_NS + 1, 20, False, b"", b"", 0o600, 100, False),
    (b"a/program", FILE, 30, TIME_NS, TIME_NS + 2, 21, True, b"", b"", 0o744, 0, True),
    (b"a/small", FILE, 9, TIME_NS, TIME_NS + 3, 22, False, b"", b"", 0o640, 2**32 - 2, False),
    (b"b\xff", FILE, 1, TIME_NS, TIME_NS + 4, 23, False, b"", b"", 0o444, -1, False),
]
LISTINGS = {b"": [b"b\xff", b"a"], b"a": [b"small", b"large", b"program"]}


def content(name, size_bytes):
    return (name * size_bytes)[:size_bytes]


def rows():
    """Every kind of entry, in several segments. Those in ``wide`` exceed one pack."""
    found = [
        (b"a", DIRECTORY, 0, TIME_NS),
        (b"a/empty", FILE, 0, TIME_NS, TIME_NS + 1, 20),
        (b"a/large", FILE, (1 << 20) + 1, TIME_NS, TIME_NS + 2, 21),
        (b"a/outside", FILE, 9, TIME_NS, TIME_NS + 3, 22, False, b"", b"/nfs/other"),
        (b"a/program\xff", FILE, 30, -1, TIME_NS + 4, 0, True),
        (b"a/second name", HARD_LINK, 0, 0, 0, 0, False, b"a/empty"),
        (b"a/socket", ORIGINAL, 0, 0, 0, 0, False, b"it is a socket"),
        (b"a/symlink", SYMLINK, 0, 0, 0, 0, False, b"../wide"),
        (b"wide", DIRECTORY),
    ]
    found += [(b"wide/%d" % n, FILE, 1 << 20, TIME_NS, TIME_NS, 30 + n) for n in range(10)]
    found += [(b"%04d" % n, FILE, n % 50, TIME_NS + n, TIME_NS, 100 + n) for n in range(1500)]
    return sorted(found)


def describe(data):
    """What a snapshot contains, and the ids under which nodes exchange its packs."""
    snapshot = adapter.open_snapshot(data)
    sources = {name: adapter.tree_source(*fields) for name, fields in SOURCES.items()}
    return wire.plain(
        {
            "files": snapshot.files,
            "size_bytes": snapshot.size_bytes,
            "segments": [len(each.entries()) for each in snapshot.segments],
            "pack_bytes": [each.pack_bytes for each in snapshot.segments],
            "keys": {name: each.key for name, each in sources.items()},
            "snapshot_ids": {
                name: each.snapshot_version(blake3(b"").digest(), 5).version_id
                for name, each in sources.items()
            },
            "pack_ids": {
                name: [each.pack_version(segment).version_id for segment in snapshot.segments]
                for name, each in sources.items()
            },
            "pack_aliases": [
                alias and alias.version_id
                for alias in map(sources["directory"].pack_alias, snapshot.segments)
            ],
            "sparse": snapshot.sparse,
            "pack_group": adapter.group_of_packs(sources["directory"], snapshot, split=False),
            "split_pack_group": adapter.group_of_packs(sources["directory"], snapshot, split=True),
            "permit": adapter.permit_of(sources["directory"]),
        }
    )


def write_snapshot(target):
    """Write the snapshot and, one after the other, its packs."""
    data = adapter.snapshot_of(rows(), SPARSE)
    entries = adapter.open_snapshot(data).entries()
    packs = b"".join(content(each.name, each.size_bytes) for each in entries if each.packed)
    (target / "snapshot").write_bytes(data)
    (target / "packs.xz").write_bytes(lzma.compress(packs))
    return describe(data)


def write_ordered_snapshot(target):
    """Write a snapshot with rights, and with the order of its listings."""
    data = adapter.snapshot_of(ROWS_WITH_RIGHTS, listings=LISTINGS)
    (target / "ordered_snapshot").write_bytes(data)
    return describe(data)
