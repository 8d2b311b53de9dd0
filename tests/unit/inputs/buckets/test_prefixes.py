"""The scan of a prefix: which objects it takes, with which sizes, and where it stops."""

import itertools
import random

import msgspec
import pytest

from swarmcache.directories.client.packs import PackReading
from swarmcache.directories.client.trees import Work
from swarmcache.engine.client.workers import Workers
from swarmcache.engine.logic.further_requests import SLOW_SMALL_MAX
from swarmcache.engine.wire.directories import Scan
from swarmcache.engine.wire.snapshot import Entry, Kind, Snapshot, encode_snapshot
from swarmcache.errors import NotCached, ReasonCode, SourceUnreadable
from swarmcache.inputs.buckets import prefixes
from swarmcache.inputs.buckets.prefixes import Inventory, Prefix
from swarmcache.inputs.buckets.urls import BucketUrl
from swarmcache.inputs.hub.name import parse
from tests.support.inputs import mock_bucket
from tests.support.inputs.mock_bucket import MockBucket, Refuse


@pytest.fixture
def server(monkeypatch):
    with MockBucket() as server:
        for name, value in server.environ().items():
            monkeypatch.setenv(name, value)
        yield server


@pytest.fixture
def listed_as(monkeypatch):
    """By key: the fields that a listing gives in place of the true ones."""
    changes, elements = {}, mock_bucket._elements

    def changed(**fields):
        return elements(**fields | changes.get(fields.get("Key"), {}))

    monkeypatch.setattr(mock_bucket, "_elements", changed)
    return changes


def store(server, files):
    for name, data in files.items():
        server.put(f"set/{name}", data, modified_s=1000)


def snapshot(url="s3://data/set", capacity_bytes=None, former=b""):
    task = Scan(0, 1, False, False, [], False, False, capacity_bytes=capacity_bytes, former=former)
    work = Work(Workers(0), lambda: 0.0, lambda: None, lambda: None)
    return Prefix(BucketUrl(url.encode())).scan(task, work)


def scan(url="s3://data/set", capacity_bytes=None):
    """The entries of the files, by name."""
    entries = Snapshot(snapshot(url, capacity_bytes)).entries()
    return {entry.name.decode(): entry for entry in entries if entry.kind is Kind.FILE}


def sizes(*arguments):
    return {name: entry.size_bytes for name, entry in scan(*arguments).items()}


def asked(server, method="HEAD"):
    return [request.key for request in server.requests if request.method == method]


def test_a_folder_marker_needs_no_etag_but_an_object_does(server, listed_as):
    store(server, {"": b"", "d": b"", "d/": b"", "d/a": b"a", "empty": b""})
    listed_as |= {key: {"ETag": ""} for key in ("set/", "set/d", "set/d/")}
    assert sizes() == {"d/a": 1, "empty": 0}

    for key in ("set/d/a", "set/empty"):
        listed_as[key] = {"ETag": ""}
        with pytest.raises(SourceUnreadable, match="no ETag"):
            scan()
        del listed_as[key]


def test_the_marker_of_a_folder_that_is_left_out_is_no_file(server):
    store(server, {"a": b"a", "step": b"", "step.txt": b"", "step/d/b": b"b"})

    assert sizes("s3://data/set?exclude=*/*") == {"a": 1, "step.txt": 0}


def test_a_segmented_object_is_found_among_many_empty_ones(server, listed_as):
    store(server, {f"{number:03}.csv": b"" for number in range(120)} | {"120.csv": b"rows"})
    truth = scan()
    listed_as["set/120.csv"] = {"Size": 0, "ETag": "of-nothing"}

    assert scan() == truth


def test_a_later_scan_asks_only_for_what_is_not_known_to_be_empty(server, listed_as):
    store(server, {"d": b"", "d/a": b"a", "kept": b"", "replaced": b"", "segmented": b"data"})
    listed_as["set/segmented"] = {"Size": 0}
    former = snapshot()
    server.requests.clear()
    server.put("set/replaced", b"", modified_s=2000)
    store(server, {"new": b""})

    later = snapshot(former=former)

    assert sorted(asked(server)) == ["set/new", "set/replaced", "set/segmented"]
    assert later == snapshot()


def test_a_segmented_object_in_place_of_a_directory_is_asked_for(server, listed_as):
    former = encode_snapshot([Entry(b"big", Kind.DIRECTORY)])
    store(server, {"big": b"data"})
    listed_as["set/big"] = {"Size": 0}

    (entry,) = Snapshot(snapshot(former=former)).entries()

    assert entry.size_bytes == 4


def test_a_file_that_has_got_segments_is_not_taken_for_their_marker(server, listed_as):
    store(server, {"big": b"a"})
    former = snapshot()
    store(server, {"big": b"ab", "big/1": b"a", "big/2": b"b"})
    listed_as["set/big"] = {"Size": 0}

    entries = Snapshot(snapshot("s3://data/set?exclude=big/", former=former)).entries()

    assert [(entry.name, entry.size_bytes) for entry in entries] == [(b"big", 2)]


def test_the_former_scan_is_not_decoded_unless_an_object_is_empty(server, monkeypatch):
    store(server, {"a": b"a"})
    former = snapshot()
    monkeypatch.setattr(prefixes, "Snapshot", lambda _: pytest.fail("it is decoded"))

    assert snapshot(former=former) == former


def test_the_empty_files_of_a_scan_that_took_a_sample_are_not_trusted(server, listed_as):
    store(server, {"big": b"data"})
    listed_as["set/big"] = {"Size": 0}
    missed = msgspec.structs.replace(scan()["big"], size_bytes=0, mode=0)

    (entry,) = Snapshot(snapshot(former=encode_snapshot([missed]))).entries()

    assert entry.size_bytes == 4


def test_each_of_many_segmented_objects_is_asked_under_the_slot(server, listed_as):
    files = {f"{number}.tar": b"archive" for number in range(12)}
    store(server, files)
    listed_as |= {f"set/{name}": {"Size": 0} for name in files}
    task = Scan(0, 1, False, False, [], False, False)
    asked_before_gate = []

    def gate():
        asked_before_gate.append(len(asked(server)))
        return 0.0

    work = Work(Workers(0), gate, lambda: None, lambda: None)
    entries = Snapshot(Prefix(BucketUrl(b"s3://data/set")).scan(task, work)).entries()

    assert [entry.size_bytes for entry in entries] == [7] * 12
    assert set(asked_before_gate) == set(range(12))


def test_a_prefix_with_only_its_marker_is_an_empty_directory(server):
    store(server, {"": b""})

    assert scan() == {}


def test_a_segmented_object_is_not_taken_for_the_marker_of_its_segments(server, listed_as):
    store(server, {"big": b"ab", "big/1": b"a", "big/2": b"b"})
    listed_as["set/big"] = {"Size": 0}

    assert sizes("s3://data/set?exclude=big/") == {"big": 2}
    with pytest.raises(SourceUnreadable, match="cannot both be"):
        scan()


@pytest.mark.parametrize("reply", [None, Refuse(403, "AccessDenied"), Refuse(404, "NoSuchKey")])
def test_an_empty_object_stays_as_it_is_listed(server, listed_as, reply):
    store(server, {"_SUCCESS": b""})
    listed_as["set/_SUCCESS"] = {"LastModified": "1970-01-01T00:00:07.000Z"}
    server.hook = lambda request: reply if request.method == "HEAD" else None

    entry = scan()["_SUCCESS"]

    assert (entry.size_bytes, entry.mtime_ns // 10**9) == (0, 7)


def test_what_a_selection_leaves_out_cannot_fail_it(server, listed_as, monkeypatch):
    monkeypatch.setattr(prefixes, "ENTRIES_MAX", 1)
    server.page_size = 1
    store(server, {"a//b": b"x", "c": b"large", "c/d": b"x", "e": b"", "model": b"m", "z": b"x"})
    listed_as["set/z"] = {"ETag": ""}

    assert sizes("s3://data/set/?include=*odel", 1) == {"model": 1}
    assert not asked(server)


@pytest.mark.parametrize(("step_s", "further_threads"), [(0.1, 96), (1.01, 0)])
def test_slow_reads_end_the_further_threads(server, monkeypatch, step_s, further_threads):
    store(server, {f"{number:02}": b"x" for number in range(SLOW_SMALL_MAX)})
    pack, prefix = PackReading(list(scan().values())), Prefix(BucketUrl(b"s3://data/set"))
    clock = itertools.cycle([0.0, step_s, step_s])
    monkeypatch.setattr(prefixes, "now_s", lambda: next(clock))
    monkeypatch.setattr(prefixes, "affordable_requests", lambda: 48)

    prefix.read_pack(pack, 1, Work(Workers(0), lambda: 0.0, lambda: None, lambda: None))

    assert prefix.further_threads_max == further_threads


def test_a_selection_of_nothing_is_an_error(server):
    store(server, {"a": b"a", "d/": b""})

    with pytest.raises(SourceUnreadable, match="no object matches"):
        scan("s3://data/set/?include=d/")


def test_a_listing_stops_when_it_exceeds_the_disks(server):
    server.page_size = 2
    store(server, dict.fromkeys("abcdefgh", b"12345"))

    with pytest.raises(NotCached, match="first 4 objects") as raised:
        scan(capacity_bytes=10)

    assert raised.value.reason_code == ReasonCode.NO_SPACE
    assert len(asked(server, "LIST")) == 2
    assert len(scan(capacity_bytes=30)) == 8  # a whole listing is left to the daemon


def test_a_listing_stops_at_the_limit_of_entries(server, monkeypatch):
    monkeypatch.setattr(prefixes, "ENTRIES_MAX", 2)
    server.page_size = 1
    store(server, {"a": b"a", "b": b"", "c": b"c", "d": b"d"})

    with pytest.raises(SourceUnreadable, match="more than 2 entries"):
        scan()
    assert len(asked(server, "LIST")) == 3


@pytest.mark.parametrize("seed", range(100))
def test_patterns_select_the_same_files_as_in_a_hub_name(seed):
    draw = random.Random(seed)
    names = {
        "/".join(draw.choices(["a", "ab", "b.x", "é"], k=draw.randint(1, 3))) for _ in range(9)
    }
    globs = ["a", "a*", "a/", "ab/*.x", "*.x", "a?", "[ab]*", "*/*", "%C3%A9/", "a/a*"]
    kinds = draw.choices(["include", "exclude"], k=draw.randint(1, 3))
    query = "&".join(f"{kind}={draw.choice(globs)}" for kind in kinds)
    patterns = BucketUrl(f"s3://data/set?{query}".encode()).patterns
    listed = sorted(name for name in names if name.startswith(patterns.common_start()))

    found = Inventory("set/", patterns)
    found.add({"Key": f"set/{name}", "Size": 1, "ETag": "e"} for name in listed)

    expected = parse(f"hf://org/name/set?{query}".encode()).select({f"set/{it}" for it in names})
    assert [each.key for each in found.objects({})] == expected


@pytest.mark.parametrize(
    ("query", "limit"),
    [("include=" + "[" * 1025, 1024), ("include=a&" * 3300, 32768)],
    ids=["one", "all"],
)
def test_patterns_have_limits(server, query, limit):
    with pytest.raises(SourceUnreadable, match=f"more than {limit} characters"):
        BucketUrl(f"s3://data/set/?{query}".encode()).look_up(pytest.fail)
