"""``cp`` caches large results and those that outdate a copy, so no ``get`` gives an old file."""

import os
from contextlib import ExitStack
from pathlib import Path

import pytest

from swarmcache.api import Client
from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.engine.client.files.exchanges import TINY_FILE_MAX_BYTES
from swarmcache.writeback import file as file_copy
from swarmcache.writeback import reports
from swarmcache.writeback.copy import copy_files
from tests.support.local_daemons import LocalDaemons

pytestmark = pytest.mark.slow

LARGE = TINY_FILE_MAX_BYTES + 1
HOUR_S = 3600.0
MTIME_S = 1_600_000_000.5


class Site:
    """A node whose daemon can be restarted, and a peer. ``frozen`` is in ``get.immutable``."""

    def __init__(self, top, stack):
        self.server, self.frozen = top / "server", top / "server/frozen"
        self.frozen.mkdir(parents=True)
        self._settings = (
            f'[file_servers.nfs]\npaths = ["{self.server}"]\n[get]\nimmutable = ["{self.frozen}"]\n'
        )
        self._stack, self._local = stack, stack.enter_context(LocalDaemons(top))
        self._local.start_tracker()
        self.node, self.client = self._start("node")
        _, self.peer = self._start("peer")

    def _start(self, name):
        node = self._local.start_daemon(name, self._settings)
        return node, self._stack.enter_context(BaseClient(bytes(node.socket)))

    def restart(self):
        self.node.kill()
        self.node, self.client = self._start("node")


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with ExitStack() as stack:
        yield Site(tmp_path_factory.mktemp("site"), stack)


@pytest.fixture
def data(site, tmp_path):
    """A directory on the file server."""
    (site.server / tmp_path.name).mkdir()
    return site.server / tmp_path.name


def put(directory, files):
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content)
        os.utime(directory / name, (MTIME_S, MTIME_S))


@pytest.fixture
def cp(site, tmp_path):
    """Copies files, given by name and content, as a tree or as a list."""

    def copy(files, target, *, recursive=True, mode=0o644, **options):
        put(tmp_path, files)
        for name in files:
            (tmp_path / name).chmod(mode)
        sources = [bytes(tmp_path) + b"/."] if recursive else [bytes(tmp_path / n) for n in files]
        outcomes = copy_files(site.client, sources, bytes(target), recursive=recursive, **options)
        assert {(each.error, each.not_registered) for each in outcomes} == {("", "")}

    return copy


def shown(client, directory, name, max_stale_s=HOUR_S):
    return Path(client.get(directory, strict=True, max_stale_s=max_stale_s), name).read_bytes()


both_forms = pytest.mark.parametrize("recursive", [False, True])


@both_forms
def test_only_a_large_result_is_cached_if_there_is_no_copy(site, data, cp, recursive):
    files = {"small": bytes(TINY_FILE_MAX_BYTES), "large": bytes(LARGE)}

    cp(files, data, recursive=recursive)

    read = [site.client.get(data / name, strict=True).from_file_server_bytes for name in files]
    assert read == [TINY_FILE_MAX_BYTES, 0]


@pytest.mark.parametrize("kept", ["ended job", "running job", "pin"])
def test_a_file_is_replaced_even_with_its_size_and_mtime(site, data, cp, kept):
    put(data, {"x": b"old"})
    if kept == "running job":
        site.client.get(data / "x", strict=True)
    else:
        site.node.get(data / "x")
    if kept == "pin":
        assert site.node.run("pin", data / "x").returncode == 0

    cp({"x": b"new"}, data)

    for client in (site.client, site.peer):
        assert Path(client.get(data / "x", strict=True)).read_bytes() == b"new"


@both_forms
@pytest.mark.parametrize("scanned_by", ["client", "peer"])
def test_no_scan_from_before_a_result_is_reused(site, data, cp, scanned_by, recursive):
    put(data, {"deep/x": b"old", "other": b"other"})
    assert shown(getattr(site, scanned_by), data, "deep/x") == b"old"

    cp({"x": b"new"}, data / "deep", recursive=recursive)

    assert shown(site.client, data, "deep/x") == b"new"


@pytest.mark.parametrize("case", ["removed first", "identical", "update", "no register"])
def test_each_kind_of_result_ends_the_reuse_of_a_scan(site, data, cp, case):
    put(data, {"x": b"old"})
    shown(site.client, data, "x")
    if case == "removed first":
        (data / "x").unlink()
    if case == "identical":  # as after a cp that was killed
        put(data, {"x": b"newer"})

    cp({"x": b"newer"}, data, update=case == "update", register=case != "no register")

    assert shown(site.client, data, "x") == b"newer"


def test_a_result_is_seen_below_an_immutable_path(site, cp):
    put(site.frozen, {"x": b"old"})
    shown(site.client, site.frozen, "x", None)

    cp({"x": b"new"}, site.frozen)

    assert shown(site.client, site.frozen, "x", None) == b"new"


def test_later_scans_and_those_of_other_directories_are_still_reused(site, data, cp):
    put(data, {"a/x": b"old", "ab/x": b"old"})
    shown(site.client, data / "a", "x")
    cp({"x": b"new"}, data / "ab")
    shown(site.client, data / "ab", "x")

    put(data, {"a/x": b"unseen", "ab/x": b"unseen"})

    assert [shown(site.client, data / name, "x") for name in ("a", "ab")] == [b"old", b"new"]


OLD_PAIR = {"x.bam": b"o" * LARGE, "x.bai": b"old"}
NEW_PAIR = {"x.bam": b"n" * LARGE, "x.bai": b"new"}


def pair_at(copy):
    """The contents of the files beside a copy of ``x.bam``."""
    paths = (Path(os.fsdecode(copy)).with_name(name) for name in OLD_PAIR)
    return {path.name: path.read_bytes() for path in paths if path.exists()}


@both_forms
@pytest.mark.parametrize("as_directory", [False, True])
def test_the_path_of_a_copy_gives_the_result(site, data, cp, as_directory, recursive):
    put(data, OLD_PAIR)
    paths = [data] if as_directory else [data / name for name in OLD_PAIR]
    copies = [Path(site.client.get(path, strict=True)) for path in paths]

    cp(NEW_PAIR, data, recursive=recursive)

    assert pair_at(copies[0] / "x.bam" if as_directory else copies[0]) == NEW_PAIR
    again = [Path(site.client.get(copy, strict=True)) for copy in copies]
    assert pair_at(again[0] / "x.bam" if as_directory else again[0]) == NEW_PAIR


def test_a_copy_of_a_directory_gains_the_small_files_that_a_marker_names(site, data, cp):
    put(data, {"latest": b"step9"})
    copy = Path(site.client.get(data, strict=True))

    cp({"step10/config": b"new", "latest": b"step10"}, data)

    assert (copy / (copy / "latest").read_text() / "config").read_bytes() == b"new"


@both_forms
@pytest.mark.parametrize("last_bytes", [1, LARGE])
def test_a_copy_of_a_directory_gains_all_results_but_a_tree_of_small_ones(
    site, data, cp, last_bytes, recursive
):
    put(data, {"input": b"input"})
    copy = Path(site.client.get(data, strict=True))

    cp({"first": b"small", "last": bytes(last_bytes)}, data, recursive=recursive)

    everything = {"input", "first", "last"}
    is_small_tree = recursive and last_bytes != LARGE
    assert set(os.listdir(copy)) == ({"input"} if is_small_tree else everything)
    assert set(os.listdir(site.client.get(data, strict=True, max_stale_s=HOUR_S))) == everything


@both_forms
@pytest.mark.parametrize("is_saved_again", [False, True])
def test_a_copy_is_replaced_although_the_source_has_gone(
    site, data, cp, tmp_path, monkeypatch, is_saved_again, recursive
):
    def report_late(*arguments):
        (tmp_path / "x").unlink()
        if is_saved_again:
            put(tmp_path, {"x": b"newest"})
        return send(*arguments)

    send = reports.send
    monkeypatch.setattr(reports, "send", report_late)
    put(data, {"x": b"old"})
    copy = Path(site.client.get(data / "x", strict=True))

    cp({"x": b"newer"}, data, recursive=recursive)

    assert copy.read_bytes() == b"newer"


def test_a_held_file_lies_beside_no_replaced_copy(site, data, cp):
    put(data, OLD_PAIR)
    site.node.get(*(data / name for name in OLD_PAIR))

    cp(NEW_PAIR, data)

    with Client(bytes(site.node.socket)) as client, client.hold(data / "x.bam") as copy:
        assert pair_at(copy) == NEW_PAIR


@both_forms
@pytest.mark.parametrize("case", ["read-only", "identical", "no register", "empty"])
def test_which_small_results_take_the_place_of_a_copy(site, data, cp, case, recursive):
    content = b"" if case == "empty" else b"newer"
    put(data, {"x": b"old"})
    copy = Path(site.client.get(data / "x", strict=True))
    if case == "identical":  # as after a cp that was killed
        put(data, {"x": content})

    mode = 0o444 if case == "read-only" else 0o644
    cp({"x": content}, data, recursive=recursive, mode=mode, register=case != "no register")

    assert copy.read_bytes() == (b"old" if case in ("no register", "empty") else content)
    assert Path(site.client.get(data / "x", strict=True)).read_bytes() == content


def test_a_hit_in_a_list_lies_beside_no_replaced_copy(site, data, cp):
    put(data, OLD_PAIR | {"y": b"y"})
    site.node.get(*(data / name for name in OLD_PAIR), data / "y")

    cp(NEW_PAIR, data)

    copy, _ = site.node.get(data / "x.bam", data / "y")
    assert pair_at(copy).items() <= NEW_PAIR.items()


def test_results_outlast_a_crash_of_the_daemon(site, data, cp):
    put(data / "files", OLD_PAIR)
    put(data / "tree", {"x": b"old"})
    site.node.get(*(data / "files" / name for name in OLD_PAIR))
    shown(site.client, data / "tree", "x")
    cp({"tree/x": b"new"} | {f"files/{name}": NEW_PAIR[name] for name in NEW_PAIR}, data)
    site.node.wait_until_idle()

    site.restart()

    assert shown(site.client, data / "tree", "x") == b"new"
    assert pair_at(*site.node.get(data / "files/x.bam")).items() <= NEW_PAIR.items()


def test_a_small_result_is_cached_where_the_ctime_only_repeats_the_mtime(
    site, data, cp, monkeypatch
):
    def as_on_sshfs(status, begun_ns):
        times = {"st_mtime_ns": status.st_mtime_ns, "st_ctime_ns": status.st_mtime_ns}
        return needs_replica(os.stat_result(status, times), begun_ns)

    needs_replica = file_copy.needs_replica
    monkeypatch.setattr(file_copy, "needs_replica", as_on_sshfs)

    cp({"x": b"new"}, data)

    assert site.client.get(data / "x", strict=True).hit
