"""What a bucket has under a name: the look-up of a key, and the listing of a prefix."""

import pytest

from swarmcache.client.buckets import listing
from swarmcache.client.buckets.bucket import bucket_named
from swarmcache.errors import SourceUnreadable
from tests.support.mock_bucket import MockBucket, Refuse


def ignore(_reason):
    pass


@pytest.fixture
def server(monkeypatch):
    with MockBucket({"set/a": b"aa", "set/b": b"b", "set2": b""}) as server:
        for name, value in server.environ().items():
            monkeypatch.setenv(name, value)
        yield server


def look_up(key):
    return listing.look_up(bucket_named("data"), key, ignore)


def test_a_key_is_an_object_or_else_a_prefix(server):
    assert look_up("set/b").size_bytes == 1
    assert look_up("set2").size_bytes == 0
    assert [look_up(key) for key in ("set", "set/", "")] == [None] * 3
    for key in ("se", "set2/", "set/c"):
        with pytest.raises(SourceUnreadable, match="no such object or prefix"):
            look_up(key)


def test_a_refused_head_is_followed_by_a_listing(server):
    server.hook = lambda request: Refuse(403, "Denied") if request.method == "HEAD" else None

    assert look_up("set") is None
    with pytest.raises(SourceUnreadable, match="answered 403"):
        look_up("set/b")


def test_a_listing_has_all_pages_and_the_versions_of_a_head(server):
    server.page_size = 1

    pages = list(listing.pages(bucket_named("data"), "set/", ignore))

    assert pages == [[(key, look_up(key))] for key in ("set/a", "set/b")]
