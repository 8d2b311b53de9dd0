"""The fsspec file system against a real daemon, including fsspec's own suite."""

import pickle
from importlib.metadata import entry_points
from pathlib import Path

import fsspec
import pytest
from fsspec.tests import abstract

from swarmcache.filesystem import SwarmcacheFileSystem
from tests.support.local_daemons import LocalDaemons
from tests.support.overlap import Overlap

pytestmark = pytest.mark.slow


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


def test_a_written_file_is_a_hit_also_after_pickling(node, fs, tmp_path):
    url = f"swarmcache://{tmp_path}/result"
    with fs.open(url, "w") as file:
        file.write("one\ntwo\n")
    read_bytes = node.status()["node"]["read_bytes"]

    with pickle.loads(pickle.dumps(fs)).open(url) as file:
        assert file.name.startswith(str(node.cache_dir))
        assert file.read() == b"one\ntwo\n" == (tmp_path / "result").read_bytes()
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


@pytest.mark.parametrize("is_small", [True, False])
@pytest.mark.usefixtures("overlapping")
def test_only_the_reads_of_small_files_overlap(fs, tmp_path, monkeypatch, is_small):
    monkeypatch.setattr("swarmcache.filesystem.overlapping.SMALL_FILE_MAX_BYTES", int(is_small))
    contents = {str(tmp_path / name): name.encode() for name in "abcdefgh"}
    for path, content in contents.items():
        Path(path).write_bytes(content)
    overlap, read = Overlap(), SwarmcacheFileSystem._read

    def slow_read(*arguments):
        overlap.round_trip()
        return read(*arguments)

    monkeypatch.setattr(SwarmcacheFileSystem, "_read", slow_read)

    assert fs.cat(list(contents)) == contents
    assert fs.cat_ranges(list(contents), 0, 1) == list(contents.values())
    assert (overlap.most > 1) == is_small
