"""Samples of a relay's bytes, and of the names under which a bucket's copies are stored."""

from tests.compat import adapter, wire

UID = 1000
ENDPOINT, BUCKET, PREFIX = "store.example:9000", b"corpora", "speech/"
# Key -> size, time of the last change, ETag.
OBJECTS = {
    "speech/": (0, 1_700_000_000, '"marker"'),
    "speech/index": (5, 1_700_000_001.25, '"0123abcd"'),
    "speech/train/ü 1.tar": (3 << 30, 1_700_000_002, 'W/"4567ef-12"'),
}
# Bucket, and the rest of a URL.
URLS = [
    ("corpora", "speech/?include=*.tar&exclude=dev/&include=index"),
    ("corpora", "?exclude=%C3%BC*"),
    ("tenant:corpora", "speech/index"),
]


def claims():
    """The first packet of a relay, for an object and for a prefix."""
    key = "speech/train/ü 1.tar"
    return {
        "object": adapter.claim_of(ENDPOINT, BUCKET, key.encode(), OBJECTS[key]),
        "with_room": adapter.claim_with_room(ENDPOINT, BUCKET, key.encode(), OBJECTS[key]),
        "prefix": adapter.claim_of(ENDPOINT, BUCKET, b"speech", None),
    }


def stored_names(object_claim, prefix_claim):
    """What the daemon makes of those packets."""
    version = adapter.object_behind(object_claim, UID)
    source = adapter.prefix_behind(prefix_claim, UID)
    return wire.plain(
        {
            "object": [version.path, version.version_id],
            "prefix": [source.root, source.key],
            "file_server": adapter.bucket_server(version.path),
        }
    )


def stored():
    packets = claims()
    return {
        "stored_names": stored_names(packets["object"], packets["prefix"]),
        "source_paths": wire.plain([adapter.source_path_of_url(ENDPOINT, *url) for url in URLS]),
        "entries": wire.plain(adapter.entries_of_prefix(PREFIX, OBJECTS)),
    }


def relay():
    return wire.plain(claims() | adapter.relay_frames(offset=3 << 30, size_bytes=8 << 20))
