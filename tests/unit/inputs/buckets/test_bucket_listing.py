"""What a bucket has under a name: the look-up of a key, and the listing of a prefix."""

from types import SimpleNamespace

import pytest

from swarmcache.errors import SourceUnreadable
from swarmcache.inputs.buckets import bucket as bucket_module
from swarmcache.inputs.buckets.bucket import (
    bucket_named,
    look_up,
    pages,
    start_of_keys,
    version_with_data,
)
from swarmcache.inputs.buckets.objects import version_from
from swarmcache.inputs.patterns import parse_patterns
from tests.support.inputs import mock_bucket
from tests.support.inputs.mock_bucket import MockBucket, Refuse


def ignore(_reason):
    pass


@pytest.fixture
def server(monkeypatch):
    with MockBucket({"set/a": b"aa", "set/b": b"b", "set2": b""}) as server:
        for name, value in server.environ().items():
            monkeypatch.setenv(name, value)
        yield server


def version_of(key):
    return look_up(bucket_named("data"), key, ignore)


def test_a_key_is_an_object_or_else_a_prefix(server):
    assert version_of("set/b").size_bytes == 1
    assert version_of("set2").size_bytes == 0
    assert [version_of(key) for key in ("set", "set/", "")] == [None] * 3
    for key in ("se", "set2/", "set/c"):
        with pytest.raises(SourceUnreadable, match="no such object or prefix"):
            version_of(key)


def test_a_refused_head_is_followed_by_a_listing(server):
    server.hook = lambda request: Refuse(403, "Denied") if request.method == "HEAD" else None

    assert version_of("set") is None
    with pytest.raises(SourceUnreadable, match="answered 403"):
        version_of("set/b")


def test_a_listing_has_all_pages_and_the_versions_of_a_head(server):
    server.page_size = 1

    found = list(pages(bucket_named("data"), "set/", ignore))

    versions = [[version_from(item, "Size") for item in page.items] for page in found]
    assert versions == [[version_of("set/a")], [version_of("set/b")]]
    assert [page.is_last for page in found] == [False, True]


def test_only_an_empty_object_gives_way_to_a_prefix_of_its_name(server):
    server.put("set", b"")
    assert version_of("set") is None

    server.put("set", b"data")
    server.requests.clear()
    assert version_of("set").size_bytes == 4
    assert len(server.requests) == 1


@pytest.mark.parametrize("refusal", [Refuse(403, "AccessDenied"), Refuse(501, "NotImplemented")])
def test_an_empty_object_needs_no_listing(server, refusal):
    server.hook = lambda request: refusal if request.method == "LIST" else None

    assert version_of("set2").size_bytes == 0


def test_an_outage_does_not_show_that_an_object_is_empty(server, monkeypatch):
    monkeypatch.setattr(bucket_module, "OUTAGE_MAX_S", 0)
    server.hook = lambda request: Refuse(503, "SlowDown") if request.key != "set2" else None

    with pytest.raises(SourceUnreadable, match="is down"):
        version_of("set2")
    with pytest.raises(SourceUnreadable, match="is down"):
        version_with_data(bucket_named("data"), "set/a", ignore)


def test_only_a_marker_or_an_empty_object_may_lack_the_etag_of_its_head(server, monkeypatch):
    monkeypatch.setattr(
        mock_bucket, "_content", lambda _, found: mock_bucket._Reply(200, found.content)
    )
    server.put("set", b"")
    server.put("set/a/below", b"x")

    assert version_of("set") is None
    assert version_with_data(bucket_named("data"), "set2", ignore) is None
    for key in ("set2", "set/a"):
        with pytest.raises(SourceUnreadable, match="no ETag"):
            version_of(key)
    with pytest.raises(SourceUnreadable, match="no ETag"):
        version_with_data(bucket_named("data"), "set/a", ignore)


@pytest.mark.parametrize("head", [None, Refuse(403, "Denied")])
def test_a_missing_key_with_a_star_gets_the_form_of_a_selection(server, head):
    server.hook = lambda request: head if request.method == "HEAD" else None

    with pytest.raises(SourceUnreadable, match=r"'s3://\S+\?include=\S+'"):
        version_of("set/*.tar")


def scripted(*replies):
    """A bucket whose listings give these pairs of keys and token. None ends the listing."""
    remaining = iter(replies)

    def list_page(_on_wait, **_):
        keys, token = next(remaining)
        contents = [{"Key": key} for key in keys]
        return {"Contents": contents, "IsTruncated": bool(token), "NextContinuationToken": token}

    return SimpleNamespace(list_page=list_page, head=lambda *_: SimpleNamespace(size_bytes=0))


@pytest.mark.parametrize("length", [1, 3])
def test_a_listing_that_loops_is_stopped(length):
    ring = [([f"key{number}"], f"token{number}") for number in range(length)]

    with pytest.raises(SourceUnreadable, match="repeats a page"):
        list(pages(scripted(*ring, ring[0]), "", ignore))


def test_a_token_or_an_empty_page_alone_may_repeat():
    bucket = scripted((["a"], "cursor"), (["b"], "cursor"), ([], "1"), ([], "2"), (["c"], None))

    assert len(list(pages(bucket, "", ignore))) == 5


@pytest.mark.parametrize("keys", [[], ["set/a"]])
def test_the_keys_below_an_empty_object_may_follow_empty_pages(keys):
    bucket = scripted(([], "1"), ([], "1"), (keys, None))

    assert (look_up(bucket, "set", ignore) is None) == bool(keys)


@pytest.mark.parametrize(
    ("name", "query", "start"),
    [
        ("data", "include=d/train-*&include=d/test?", "set/d/t"),
        ("data", "include=d/train-*&include=*.json", "set/"),
        ("data", "exclude=d/", "set/"),
        ("data--use1-az4--x-s3", "include=d/train-*", "set/d/"),
    ],
)
def test_a_listing_begins_at_the_common_start_of_the_patterns(name, query, start):
    bucket = SimpleNamespace(name=name)

    assert start_of_keys(bucket, "set/", parse_patterns(query)) == start
