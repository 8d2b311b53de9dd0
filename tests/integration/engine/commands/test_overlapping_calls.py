"""Commands and fsspec do not wait for the file server one path at a time."""

import os

import pytest

from swarmcache import Client
from swarmcache.engine.commands.app import run
from swarmcache.inputs.all_or_nothing import Rollback, find_obstacle
from swarmcache.tools.cf.main import run_cf
from swarmcache.tools.fsspec import SwarmcacheFileSystem
from tests.support.local_daemons import LocalDaemons
from tests.support.overlap import Overlap

pytestmark = pytest.mark.slow

FILES = 32


@pytest.fixture(scope="module")
def sources(tmp_path_factory):
    return tmp_path_factory.mktemp("sources")


@pytest.fixture(scope="module")
def files(sources):
    """Paths of files that contain their own path."""
    paths = [sources / f"{number:02}" for number in range(FILES)]
    for path in paths:
        path.write_bytes(bytes(path))
    return list(map(str, paths))


@pytest.fixture(scope="module")
def node(tmp_path_factory, sources, files):
    with LocalDaemons(tmp_path_factory.mktemp("nodes")) as local:
        local.start_tracker()
        node = local.start_daemon("a", f'[file_servers.fs]\npaths = ["{sources}"]\n')
        node.get(*files)
        yield node


@pytest.fixture
def fs(node):
    made = SwarmcacheFileSystem(str(node.socket), strict=True)
    yield made
    made.client.close()


@pytest.fixture
def overlap(monkeypatch, node, sources):
    monkeypatch.setenv("SWARMCACHE_SOCKET", str(node.socket))
    return _Lonely().delay(monkeypatch, sources, "lstat", "stat", "open")


class _Lonely(Overlap):
    """Also counts the calls that begin while no other runs, which a busy machine hardly raises."""

    alone = 0

    def round_trip(self, kind="call"):
        self.alone += not self._running
        super().round_trip(kind)

    def has_no_serial_pass(self):
        return self.alone < FILES <= self.calls.total()


@pytest.mark.parametrize("command", ["locate", "path", "unpin --json", "cf -l"])
def test_a_command_answers_in_order(command, files, overlap, capfd):
    words = [*command.split(), *files]

    assert (run_cf(words[1:]) if words[0] == "cf" else run(words)) == 0

    assert sorted(files, key=capfd.readouterr().out.index) == files
    assert overlap.has_no_serial_pass()


@pytest.mark.parametrize("command", ["hosts", "prefetch --all"])
def test_the_members_of_a_bundle_overlap(command, files, overlap, tmp_path):
    (tmp_path / "all.bundle").write_text("\n".join(files))

    assert run([*command.split(), str(tmp_path / "all.bundle")]) == 0

    assert overlap.has_no_serial_pass()


@pytest.mark.parametrize("prepare", [find_obstacle, Rollback])
def test_the_checks_of_all_or_nothing_overlap(prepare, files, overlap):
    with Client() as client:
        prepare(client.connections, list(map(os.fsencode, files)))

    assert overlap.has_no_serial_pass()


def test_the_files_of_a_submitted_job_overlap(files, overlap, tmp_path, monkeypatch):
    (tmp_path / "job").write_text(f"#!/bin/bash\nswarmcache get {' '.join(files)}\n")
    monkeypatch.setattr("swarmcache.tools.submit.slurm.Slurm.nodes", lambda _: [])

    assert run(["submit", "--dry-run", "sbatch", str(tmp_path / "job")]) == 0

    assert overlap.calls["open"] == FILES
    assert overlap.has_no_serial_pass()


def test_the_first_files_of_an_iterator_overlap(files, overlap):
    with Client() as client, client.iter_files(files, ahead=FILES, strict=True) as paths:
        next(paths)

    assert overlap.has_no_serial_pass()


def test_fsspec_reads_a_list_and_leaves_each_error_with_its_path(fs, files, overlap):
    missing = f"{files[3]}-missing"

    contents = fs.cat([*files, missing], on_error="return")

    assert isinstance(contents.pop(missing), FileNotFoundError)
    assert contents == {path: path.encode() for path in files}
    assert overlap.has_no_serial_pass()


def test_fsspec_reads_ranges_in_order(fs, files, overlap):
    assert fs.cat_ranges(files, -2, None) == [path[-2:].encode() for path in files]
    assert overlap.has_no_serial_pass()


def test_fsspec_gets_the_matches_of_a_pattern(fs, sources, files, overlap, tmp_path):
    fs.get(f"{sources}/*", str(tmp_path))

    assert [path.read_text() for path in sorted(tmp_path.iterdir())] == files
    assert overlap.has_no_serial_pass()


def test_fsspec_gets_what_it_has_just_written_and_stops_at_an_error(fs, files, tmp_path):
    first, second, *later = (str(tmp_path / name) for name in "abcd")
    (tmp_path / "a").write_text("old")

    with pytest.raises(FileNotFoundError):
        fs.get([files[0], first, f"{first}-missing", files[1]], [first, second, *later])

    assert [path.read_text() for path in tmp_path.iterdir()] == [files[0]] * 2
