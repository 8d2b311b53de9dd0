"""Samples of a relay's bytes, and of the names under which a bucket's copies are stored."""

import os
from contextlib import chdir
from unittest import mock

from testbed import no_cloud
from tests.compat import adapter, wire
from tests.compat.frozen import listing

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
# The ways to give keys, as changes to the variables of ``no_cloud``.
KEYS = {
    "first": {},
    "second": {"AWS_ACCESS_KEY_ID": "made-up-second"},
    "none": {"AWS_SKIP_SIGNATURE": "true"},
    "profile": {"AWS_ACCESS_KEY_ID": "", "AWS_PROFILE": "lasting"},
    "temporary": {"AWS_ACCESS_KEY_ID": "", "AWS_PROFILE": "temporary"},
}
_PROFILES = """
[lasting]
aws_access_key_id = made-up-lasting
aws_secret_access_key = made-up
[temporary]
aws_access_key_id = made-up-temporary
aws_secret_access_key = made-up
aws_session_token = made-up
"""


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


def paths_by_keys(home, order):
    """The path of one selection for each of the ``KEYS``, which read its bucket in this order."""
    home.mkdir(exist_ok=True)
    (home / "keys").write_text(_PROFILES)
    common = no_cloud.variables("http://127.0.0.1:9") | {"XDG_STATE_HOME": str(home / "state")}
    common["AWS_SHARED_CREDENTIALS_FILE"] = "keys"  # the identity of temporary keys has this path
    paths = {}
    for name in order:
        with chdir(home), mock.patch.dict(os.environ, common | KEYS[name], clear=True):
            paths[name] = adapter.source_path_after_reading("s3://corpora/speech/?include=*.tar")
    return wire.plain(paths)


def write_owners(home):
    """The paths for several keys, and the record of the keys that came first."""
    return {"paths": paths_by_keys(home, KEYS), "state": listing(home / "state")}


def relay():
    return wire.plain(claims() | adapter.relay_frames(offset=3 << 30, size_bytes=8 << 20))
