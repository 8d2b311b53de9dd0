"""What a URL names, and the paths of its copy and of its link in a job."""

import itertools
import os

import pytest

from swarmcache.errors import SourceUnreadable
from swarmcache.inputs.buckets.urls import BucketUrl
from swarmcache.run.exclusions import Exclusions
from swarmcache.run.logic.protocol import Input, InputKind, Options
from swarmcache.run.workspace.links import path_for_job
from tests.support.inputs.buckets import server
from tests.support.inputs.mock_bucket import Refuse

__all__ = ["server"]  # fixture


def path_of(text):
    """The source path below the endpoint's directory."""
    return BucketUrl(text.encode()).source_path.decode().split("/", 3)[3]


def looked_up(text):
    url = BucketUrl(text.encode())
    url.look_up(lambda _: None)
    return url


def test_the_path_of_a_tenants_bucket_has_no_colon(server):
    assert path_of("s3://tenant:data/set") == "tenant+data/set"
    assert BucketUrl(b"s3://tenant:9data/set").bucket.name == "tenant:9data"


@pytest.mark.parametrize(
    "name", ["minio:9000", "127.0.0.1:9000", "key:secret@data", "http:", "a:b:c", "selection~0"]
)
def test_what_is_no_bucket_gets_the_advice_about_the_endpoint(server, name):
    with pytest.raises(SourceUnreadable, match="AWS_ENDPOINT_URL"):
        looked_up(f"s3://{name}/data/set")
    assert not server.requests


def test_all_spellings_of_a_selection_keep_the_path_of_its_stored_copy(server):
    spellings = ["set/?include=a*&include=d/", "set?include=d/*&include=%61*&include=d/"]

    paths = {path_of(f"s3://data/{each}") for each in spellings}

    assert paths == {"selection~b2263d1198491ef3/data/set"}


def test_no_selection_lies_in_another_copy_or_contains_one(server):
    prefixes = ["s3://data", "s3://data/set", "s3://data/set/d"]
    queries = ["?include=a*", "?exclude=a*", "?include=a*&exclude=b"]
    selections = [path_of(prefix + query) for prefix in prefixes for query in queries]

    pairs = itertools.chain(
        itertools.combinations(selections, 2), itertools.product(selections, map(path_of, prefixes))
    )
    assert not any(map(os.path.commonpath, pairs))


def test_an_object_of_a_selection_has_its_own_key_and_lies_in_the_selection(server):
    selection = looked_up("s3://data/set/?exclude=*.pt")

    url = selection.below(b"d/b?include=1", None)

    assert url.key == "set/d/b?include=1"
    assert url.source_path == selection.source_path + b"/d/b?include=1"


@pytest.mark.parametrize("key", ["set?include=a", "set/?exclude=a", "set?include=a&page=2"])
@pytest.mark.parametrize("below", ["", "/b"])
def test_an_object_or_prefix_with_the_literal_key_wins(server, key, below):
    server.put(key + below, b"literal")

    url = looked_up(f"s3://data/{key}")

    assert (url.key, url.patterns, url.version is None) == (key, None, bool(below))
    assert url.source_path.endswith(f"/data/{key}".encode())


@pytest.mark.parametrize("text", ["/set?include=a", "?exclude=*/*", "/set/?include=" + "a" * 300])
def test_a_selection_needs_no_right_to_its_literal_key(server, text):
    server.hook = lambda request: Refuse(403, "AccessDenied") if "?" in request.key else None

    url = looked_up(f"s3://data{text}")

    assert url.patterns is not None
    assert url.version is None


def test_an_outage_does_not_show_that_the_literal_key_is_missing(server, monkeypatch):
    monkeypatch.setattr("swarmcache.inputs.buckets.bucket.OUTAGE_MAX_S", 0)
    server.hook = lambda request: Refuse(503, "SlowDown") if "?" in request.key else None

    with pytest.raises(SourceUnreadable, match="is down"):
        looked_up("s3://data/set?include=a")


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("/set?include=", "expected include=GLOB"),
        ("/set?include=a&exlude=b", "expected include=GLOB"),
        ("?include=", "expected include=GLOB"),
        ("/set?inclde=*", r"no such object or prefix: .*\?include=GLOB"),
        ("/none?include=a", "no such object or prefix"),
        ("/set/a?include=*", "no such object or prefix"),
    ],
)
def test_a_wrong_selection_is_explained(server, text, problem):
    with pytest.raises(SourceUnreadable, match=problem):
        looked_up(f"s3://data{text}")


def test_invalid_patterns_never_name_the_copy_of_the_whole_prefix(server):
    assert path_of("s3://data/set?include=") == "data/set?include="
    with pytest.raises(SourceUnreadable, match="expected include=GLOB"):
        path_of("s3://data?include=")


@pytest.mark.parametrize(
    ("path", "end"),
    [
        (b"s3://data/ckpt/?include=*.json&include=d/*", b"ckpt/"),
        (b"s3://data/ckpt?exclude=logs/", b"ckpt"),
        (b"s3://data/ckpt/", b"ckpt/"),
        (b"s3://tenant:data?include=*", b"tenant+data"),
        (b"s3://data/12:00", b"12:00"),
        (b"/nfs/a?include=b", b"a?include=b"),
    ],
)
def test_the_path_for_a_job_has_no_patterns(path, end):
    assert path_for_job(b"/links", Input(InputKind.DATA, path, "D")).split(b"/", 3)[3] == end


@pytest.mark.parametrize("path", [b"s3://data/ckpt/", b"/nfs/ckpt"])
def test_an_exclusion_that_matches_nothing_beside_a_url_shows_a_selection(path):
    inputs = [Input(InputKind.DATA, path, "D")]
    options = Options(inputs, None, False, None, exclude=[b"log"], writable=[b"db"])

    warnings = Exclusions(options).unmatched()

    assert ["?include=" in each for each in warnings] == [path.startswith(b"s3:"), False]
