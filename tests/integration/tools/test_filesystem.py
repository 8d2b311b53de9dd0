"""The fsspec file system against a real daemon, including fsspec's own suite."""

import pickle
import threading
from importlib.metadata import entry_points
from pathlib import Path

import fsspec
import pytest
from fsspec.tests import abstract

from swarmcache.api import Client
from swarmcache.errors import NotCached
from swarmcache.tools.fsspec import SwarmcacheFileSystem, bulk
from tests.support.local_daemons import LocalDaemons
from tests.support.overlap import Overlap

pytestmark = pytest.mark.slow

DEADLINE_S = 20.0


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with LocalDaemons(tmp_path_factory.mktemp("fsspec")) as local:
        local.start_tracker()
        yield local.start_daemon()


@pytest.fixture(scope="module")
def fs(node):
    made = SwarmcacheFileSystem(str(node.socket), strict=True, auto_mkdir=True)
    yield made
    made.client.close()


class TestAbstractSuite(
    abstract.AbstractCopyTests,
    abstract.AbstractGetTests,
    abstract.AbstractPutTests,
    abstract.AbstractOpenTests,
    abstract.AbstractPipeTests,
    abstract.AbstractFixtures,
):
    @pytest.fixture
    def fs(self, fs):
        return fs

    @pytest.fixture
    def fs_path(self, tmp_path):
        return str(tmp_path / "server")


def test_the_protocol_is_registered():
    (entry,) = entry_points(group="fsspec.specs", name="swarmcache")

    assert entry.load() is SwarmcacheFileSystem is fsspec.get_filesystem_class("swarmcache")


def test_a_large_written_file_is_a_hit_also_after_pickling(node, fs, tmp_path):
    url, text = f"swarmcache://{tmp_path}/result", "one\ntwo\n" * 40_000  # above 256 KiB
    with fs.open(url, "w") as file:
        file.write(text)
    read_bytes = node.status()["node"]["read_bytes"]

    with pickle.loads(pickle.dumps(fs)).open(url) as file:
        assert file.name.startswith(str(node.cache_dir))
        assert file.read() == text.encode() == (tmp_path / "result").read_bytes()
    assert node.status()["node"]["read_bytes"] == read_bytes


def test_open_local_returns_a_copy_that_has_the_latest_append(node, fs, tmp_path):
    url = f"swarmcache://{tmp_path}/log"
    for row in b"one\n", b"two\n":
        with fs.open(url, "ab") as file:
            file.write(row)
        copy = Path(fsspec.open_local(url, socket_path=str(node.socket)))
    fsspec.filesystem("swarmcache", socket_path=str(node.socket)).client.close()

    assert copy.is_relative_to(node.cache_dir)
    assert copy.read_bytes() == b"one\ntwo\n"


def test_a_failed_write_leaves_the_destination_unchanged(fs, tmp_path):
    path = tmp_path / "result"
    path.write_bytes(b"old")

    with pytest.raises(KeyError), fs.open(path, "wb") as file:
        file.write(b"half")
        raise KeyError
    with fs.transaction:
        fs.pipe(str(path), b"new")
        assert path.read_bytes() == b"old"

    assert path.read_bytes() == b"new"


def test_missing_files_and_directories_raise_the_usual_errors(fs, tmp_path):
    with pytest.raises(FileNotFoundError):
        fs.open(tmp_path / "missing")
    with pytest.raises(IsADirectoryError):
        fs.open(tmp_path)


@pytest.fixture
def contents(tmp_path, monkeypatch, overlapping):
    """The bytes of files by path. Those with an even number are small, and the others large."""
    monkeypatch.setattr(bulk, "SMALL_FILE_MAX_BYTES", 2)
    monkeypatch.setattr(bulk, "LARGE_REQUESTS_MAX", 2)

    contents = {f"{tmp_path}/{number}": b"%d." % number * (1 + number % 2) for number in range(8)}
    for path, content in contents.items():
        Path(path).write_bytes(content)
    return contents


def call_before(monkeypatch, owner, name, hook):
    """Make a method first call ``hook`` with its path."""
    method = getattr(owner, name)

    def hooked(self, path, *arguments, **options):
        hook(path)
        return method(self, path, *arguments, **options)

    monkeypatch.setattr(owner, name, hooked)


def test_the_reads_of_small_files_overlap(fs, contents, monkeypatch):
    small = dict(list(contents.items())[::2])
    all_reading = threading.Barrier(len(small), timeout=DEADLINE_S)
    call_before(monkeypatch, SwarmcacheFileSystem, "_read", lambda _: all_reading.wait())

    assert fs.cat(list(small)) == small
    assert fs.cat_ranges(list(small), 0, None) == list(small.values())


def test_large_files_are_requested_a_few_at_a_time(fs, contents, monkeypatch):
    overlap = Overlap()
    together = threading.Barrier(bulk.LARGE_REQUESTS_MAX, timeout=DEADLINE_S)
    call_before(monkeypatch, Client, "get", overlap.round_trip)
    call_before(monkeypatch, Client, "get", lambda _: together.wait())

    assert fs.cat(list(contents)) == contents
    assert fs.cat_ranges(list(contents), 0, None) == list(contents.values())
    assert overlap.most <= bulk.LARGE_REQUESTS_MAX


def test_the_ranges_of_a_file_share_one_request(fs, contents, monkeypatch):
    requested = []
    monkeypatch.setattr(bulk, "LOOK_AHEAD_MAX", 3)
    call_before(monkeypatch, Client, "get_many", requested.extend)
    urls = list(map(fs.unstrip_protocol, contents))

    found = fs.cat_ranges([*contents, *urls], [0] * len(contents) + [1] * len(urls), None)

    assert found == [content[start:] for start in (0, 1) for content in contents.values()]
    assert sorted(requested) == list(contents)


def test_a_large_file_that_fails_beside_others_is_requested_alone(fs, contents, monkeypatch):
    large = dict(list(contents.items())[1::2])
    refused, retries = set(), Overlap()

    def refuse_once(path):
        if path not in refused:
            refused.add(path)
            raise NotCached("the other files have taken the space")
        retries.round_trip()

    call_before(monkeypatch, Client, "get", refuse_once)

    assert fs.cat(list(large)) == large
    assert retries.most == 1
