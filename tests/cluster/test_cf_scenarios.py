"""CacheManager's regression scenarios, run against ``cf``.

The numbers and names come from CacheManager's test script, which defined the unnumbered scenarios
but did not run them. Where ``cf`` deliberately behaves differently, the scenario's docstring starts
with "Differs" and gives the reason. The asserted texts are those that scripts search for.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from testbed.box import require, wait_until
from tests.support.cf_cluster import (
    FILE_BYTES,
    LONG_BYTES,
    SLOW_BYTES,
    SPACE_BYTES,
    STALL_S,
    Call,
    CfCluster,
)
from tests.support.swarm_helpers import MIB, PATIENCE_S

pytestmark = [pytest.mark.box, pytest.mark.slow]

Row = Callable[[CfCluster, str], None]
ROWS: list[tuple[str, Row]] = []


def row(*numbers: int) -> Callable[[Row], Row]:
    """Register a scenario, or two if one is a prefix of the other."""

    def enter(run: Row) -> Row:
        ROWS.append((f"{'+'.join(map(str, numbers)) or 'x'}-{run.__name__}", run))
        return run

    return enter


# --- one file ------------------------------------------------------------------------------------


@row(1)
def normal_copy(it: CfCluster, name: str) -> None:
    file = it.file(name)
    it.cf(it.here, file).logs(f"LOG: request: {file}", "LOG: start copying .*").copied(file)


@row(2)
def node_copy(it: CfCluster, name: str) -> None:
    file = it.file(name)
    it.cf(it.here, file).copied(file)
    it.cf(it.a, file).copied_from_peers(file)
    assert it.box.file_server.bytes_read(file) == FILE_BYTES


@row(3)
def node_copy_newer(it: CfCluster, name: str) -> None:
    it.get(it.here, it.file(name))
    newer = it.file(name)
    it.cf(it.a, newer).copied(newer)


@row(4)
def node_copy_tainted(it: CfCluster, name: str) -> None:
    file = it.file(name)
    it.get(it.here, file).write_bytes(b"1")
    it.cf(it.a, file).copied(file)


@row(5)
def node_copy_deleted(it: CfCluster, name: str) -> None:
    file = it.file(name)
    it.get(it.here, file)
    it.forget(it.here, file)
    it.cf(it.a, file).copied(file)


@row(6)
def node_copy_other(it: CfCluster, name: str) -> None:
    file = it.file(name)
    it.get(it.here, file)
    it.cf(it.a, file).copied_from_peers(file)
    it.forget(it.here, file)
    it.cf(it.b, file).copied_from_peers(file)
    it.cf(it.here, file).copied_from_peers(file)


@row(10)
def use_existing(it: CfCluster, name: str) -> None:
    file = it.file(name)
    it.cf(it.here, file).copied(file)
    it.cf(it.here, file).used_existing(file)


@row(15)
def not_found(it: CfCluster, name: str) -> None:
    file = it.box.export / name
    it.cf(it.here, file).logs(f"ERROR: file not found '{file}'").exits(1).prints(file)


# --- disk space -----------------------------------------------------------------------------------


def is_cached(copy: Path) -> bool:
    """An evicted copy is a link to its original while the session of its job runs."""
    return copy.exists() and not copy.is_symlink()


@row(7)
def remove_new_file(it: CfCluster, name: str) -> None:
    dummy, file = it.file("dummy", 2 * MIB), it.file(name)
    copy = it.get(it.here, dummy)
    with it.limit_space(it.here):
        it.cf(it.here, file).logs("LOG: not enough free space.*").original(file)
    assert is_cached(copy)


@row(8)
def remove_old_file(it: CfCluster, name: str) -> None:
    """Differs: only copies are evicted, never foreign files. "removed PATH" is not logged, because
    it would reveal other users' files."""
    dummy, file = it.file("dummy", 2 * MIB), it.file(name)
    it.forget_all(it.a)
    copy = it.get(it.a, dummy)
    foreign = copy.with_name("foreign")
    foreign.write_bytes(bytes(MIB))
    with it.limit_space(it.a):
        it.cf(it.a, file).copied(file)
    assert not is_cached(copy)
    assert foreign.exists()


@row(9)
def remove_open_file(it: CfCluster, name: str) -> None:
    dummy, file = it.file("dummy", 2 * MIB), it.file(name)
    it.forget_all(it.a)
    copy = it.get(it.a, dummy)
    with open(copy, "rb"), it.limit_space(it.a):
        it.cf(it.a, file).logs("LOG: not enough free space.*").original(file)
    assert is_cached(copy)


@row()
def remove_files(it: CfCluster, name: str) -> None:
    """Old, tainted and outdated copies are evicted or replaced."""
    it.forget_all(it.a)
    files = it.files(name, 7)
    copies = [it.get(it.a, file) for file in files]
    copies[5].write_bytes(b"1")
    files[6] = it.file(files[6].name)
    with it.limit_space(it.a):
        for number in (5, 6):
            it.cf(it.a, files[number]).logs("LOG: copied .*").exits(0)
    assert copies[5].read_bytes() == files[5].read_bytes()
    assert copies[6].read_bytes() == files[6].read_bytes()
    assert sum(map(is_cached, copies[:5])) < 5


@row()
def a_time_confusion(it: CfCluster, name: str) -> None:
    """Differs: a copy is kept while a peer downloads from it, regardless of its last use, but not
    for another day. By then the peer has its own copy."""
    first, second, third = it.file(name, 24 * MIB), *it.files(name, 2)
    it.forget_all(it.a)
    served, other = it.get(it.a, first), it.get(it.a, second)
    with it.slow(it.b):
        begun = it.cf(it.b, first)
        it.wait_for_bytes(it.b)
        with it.limit_space(it.a):
            it.cf(it.a, third).copied(third)
        assert begun.process.returncode is None
        assert is_cached(served)
        assert not is_cached(other)
    begun.copied_from_peers(first)


# --- waiting -------------------------------------------------------------------------------------


@row(11)
def wait_copy(it: CfCluster, name: str) -> None:
    """Differs: the slot is reassigned every half second, and so short a wait may not be logged.
    Here the first reader hangs, and so keeps the slot for 10 s."""
    first, second = it.file(f"{name}.a", LONG_BYTES), it.file(f"{name}.b")
    with it.slow(it.box.fs):
        begun = it.cf(it.a, first)
        it.wait_for_bytes(it.a)
        with it.a.hung_mount():
            waiting = it.cf(it.here, second)
            waiting.process.wait_for_stderr("LOG: no copy slot available. waiting", PATIENCE_S)
    waiting.copied(second)
    begun.copied(first)
    it.forget(it.a, first)


@row(12)
def wait_copy_other(it: CfCluster, name: str) -> None:
    first, second = it.file(f"{name}.a"), it.file(f"{name}.b", LONG_BYTES)
    for node, file in ((it.a, first), (it.b, first), (it.a, second)):
        it.get(node, file)
    with it.slow(it.a):
        begun = it.cf(it.here, second)
        it.wait_for_bytes(it.here)
        it.cf(it.here, first).copied_from_peers(first)
        assert begun.process.returncode is None
    begun.copied_from_peers(second)
    for node in (it.here, it.a):
        it.forget(node, second)


@row(14)
def slow_node_copy(it: CfCluster, name: str) -> None:
    file = it.file(name, SLOW_BYTES)
    it.get(it.here, file)
    with it.slow(it.here):
        it.cf(it.b, file).copied_from_peers(file)


@row(36)
def wait_active(it: CfCluster, name: str) -> None:
    file = it.file(name, LONG_BYTES)
    with it.slow(it.box.fs):
        first = it.cf(it.here, file)
        first.process.wait_for_stderr("start copying", PATIENCE_S)
        second = it.cf(it.here, file)
        second.process.wait_for_stderr("LOG: file transfer in progress. wait", PATIENCE_S)
    first.copied(file)
    second.used_existing(file)
    assert it.box.file_server.bytes_read(file) <= 1.01 * LONG_BYTES
    it.forget(it.here, file)


@row(13, 37)
def wait_active_slow_copy(it: CfCluster, name: str) -> None:
    """The transfer outlasts the stall timeout and a lease, which is renewed while there is
    progress."""
    file = it.file(name, LONG_BYTES)
    with it.slow(it.box.fs):
        first = it.cf(it.b, file)
        first.process.wait_for_stderr("start copying", PATIENCE_S)
        second = it.cf(it.b, file)
        second.process.wait_for_stderr("LOG: file transfer in progress. wait", PATIENCE_S)
        time.sleep(1.3 * STALL_S)
    second.logs("LOG: file transfer in progress. wait.*").used_existing(file)
    first.copied(file)
    it.forget(it.b, file)


@row()
def wait_active_parallel(it: CfCluster, name: str) -> None:
    """Five jobs ask for the same ten files: one transfer of each."""
    files = it.files(name, 10, 64 * 1024)
    script = 'cf=$1; shift; for file in "$@"; do env -i "$cf" "$file"; done'
    jobs = [
        it.here.start(["sh", "-c", script, "sh", it.program, *files], log="job") for _ in range(5)
    ]
    assert [job.wait(PATIENCE_S) for job in jobs] == [0] * 5
    stderr_lines = "".join(job.stderr for job in jobs)
    assert stderr_lines.count("LOG: copied ") == 10
    assert stderr_lines.count("LOG: using existing file") == 40
    assert len({job.stdout for job in jobs}) == 1


# --- bundles -------------------------------------------------------------------------------------


def assert_lists(call: Call, members: list[Path]) -> None:
    """Assert that the list has a path for each member, in order, with the member's content."""
    listed = [Path(line) for line in call.copy.read_text().splitlines()]
    assert [path.read_bytes() for path in listed] == [file.read_bytes() for file in members]
    assert call.copy.suffix in {".bundle", ".bd"}


@row(16)
def bundle_archive(it: CfCluster, name: str) -> None:
    """Differs: a second request returns the same list instead of creating another."""
    files = it.files(name, 4)
    bundle = it.bundle(f"{name}.bundle", files)
    first = it.cf(it.here, bundle).logs(*(f"LOG: copied {file}" for file in files)).exits(0)
    assert_lists(first, files)
    it.cf(it.here, bundle).logs("LOG: using existing file").prints(first.copy)


@row(17)
def bundle_node_copy(it: CfCluster, name: str) -> None:
    files = it.files(name, 4)
    bundle = it.bundle(f"{name}.bundle", files)
    it.cf(it.here, bundle).exits(0)
    stderr_lines = (
        it.cf(it.a, bundle).logs(*(f"LOG: copied peers:{file}" for file in files)).exits(0)
    )
    assert_lists(stderr_lines, files)


@row(18)
def bundle_archive_non_standard_ext(it: CfCluster, name: str) -> None:
    files = it.files(name, 4)
    bundle = it.bundle(f"{name}.bd", files)
    stderr_lines = it.cf(it.here, bundle, "--bundle").logs(
        *(f"LOG: copied {file}" for file in files)
    )
    assert_lists(stderr_lines.exits(0), files)
    plain = it.cf(it.here, bundle).copied(bundle)
    assert plain.copy.read_bytes() == bundle.read_bytes()


@row(19)
def bundle_fail_all(it: CfCluster, name: str) -> None:
    """Differs: the exit code is 0, as for every usable path."""
    files = it.files(name, 4)
    bundle = it.bundle(f"{name}.bundle", files)
    it.forget_all(it.here)  # outdated copies of earlier scenarios could be evicted
    with it.limit_space(it.here):
        stderr_lines = it.cf(it.here, bundle)
        stderr_lines.logs(*(f"WARN: cannot cache bundle content: {file}: .*" for file in files))
        stderr_lines.logs("ERROR: caching of bundle archive failed").original(bundle)


@row()
def bundle_fail(it: CfCluster, name: str) -> None:
    """One of four members fits and is cached. The others are read from the file server."""
    files = it.files(name, 4)
    bundle = it.bundle(f"{name}.bundle", files)
    it.forget_all(it.here)  # outdated copies of earlier scenarios could be evicted
    with it.limit_space(it.here, FILE_BYTES + SPACE_BYTES):
        stderr_lines = it.cf(it.here, bundle).exits(0)
    listed = stderr_lines.copy.read_text().splitlines()
    original = [path for path, file in zip(listed, files, strict=True) if path == str(file)]
    assert len(original) == 3
    stderr_lines.logs(*(f"WARN: cannot cache bundle content: {file}: .*" for file in original))
    assert_lists(stderr_lines, files)


@row(20)
def bundle_fail_missing_one(it: CfCluster, name: str) -> None:
    files = it.files(name, 4)
    bundle = it.bundle(f"{name}.bundle", files)
    files[1].unlink()
    stderr_lines = it.cf(it.here, bundle).exits(0)
    stderr_lines.logs(*(f"LOG: copied {files[number]}" for number in (0, 2, 3)))
    stderr_lines.logs(f"WARN: cannot cache bundle content: {files[1]}: .*")
    listed = stderr_lines.copy.read_text().splitlines()
    assert [str(files[1])] == [path for path in listed if not Path(path).exists()]
    assert listed.index(str(files[1])) == 1


@row(21)
def bundle_archive_conjunct(it: CfCluster, name: str) -> None:
    files = it.files(name, 4)
    bundle = it.bundle(f"{name}.bundle", files)
    stderr_lines = it.cf(it.here, "--conjunct", bundle).logs(
        *(f"LOG: copied {file}" for file in files)
    )
    assert_lists(stderr_lines.exits(0), files)


@row(22)
def bundle_fail_conjunct(it: CfCluster, name: str) -> None:
    files = it.files(name, 4)
    bundle = it.bundle(f"{name}.bundle", files)
    it.forget_all(it.here)  # outdated copies of earlier scenarios could be evicted
    with it.limit_space(it.here, 3 * FILE_BYTES + SPACE_BYTES):
        stderr_lines = it.cf(it.here, "--conjunct", bundle)
        stderr_lines.logs("LOG: result is not cached").does_not_log("LOG: copied").original(bundle)


@row(23)
def bundle_fail_missing_one_conjunct(it: CfCluster, name: str) -> None:
    """Differs: the missing member is detected before anything is copied."""
    files = it.files(name, 4)
    bundle = it.bundle(f"{name}.bundle", files)
    files[1].unlink()
    stderr_lines = it.cf(it.here, "--conjunct", bundle).logs(f"WARN: .*{files[1]}.*")
    stderr_lines.logs("ERROR: caching of bundle archive failed").original(bundle)
    stderr_lines.does_not_log("LOG: copied")
    it.cf(it.here, files[0]).copied(files[0])


# --- where copies are ----------------------------------------------------------------------------


@row(24)
def location(it: CfCluster, name: str) -> None:
    file = it.file(name)
    copies = {node.name: it.get(node, file) for node in it.box.nodes}
    stderr_lines = it.cf(it.here, "-l", file).logs("LOG: 3 locations found").exits(0)
    expected = {f"{node}:{copy}:{FILE_BYTES}" for node, copy in copies.items()}
    assert set(stderr_lines.printed) == expected
    assert len(it.cf(it.here, "-ll", "2", file).exits(0).printed) == 2
    assert len(it.cf(it.here, "-ll", "0", file).exits(0).printed) == 3


@row(25)
def location_newer(it: CfCluster, name: str) -> None:
    file = it.file(name)
    it.get(it.here, file)
    it.get(it.a, file)
    it.cf(it.here, "-l", it.file(name)).logs("LOG: 0 locations found").exits(0).prints()


@row(26)
def location_deleted(it: CfCluster, name: str) -> None:
    file = it.file(name)
    copy = it.get(it.here, file)
    it.get(it.a, file)
    it.forget(it.a, file)
    stderr_lines = it.cf(it.here, "-l", file).logs("LOG: 1 locations found").exits(0)
    stderr_lines.prints(f"{it.here.name}:{copy}:{FILE_BYTES}")


@row(27)
def locations(it: CfCluster, name: str) -> None:
    files = it.files(name, 3)
    for file in files:
        it.get(it.here, file)
        it.get(it.a, file)
    it.cf(it.here, "-l", *files).logs("LOG: 6 locations found").exits(0)


@row(28)
def locations_bundle(it: CfCluster, name: str) -> None:
    files = it.files(name, 4, 64 * 1024)
    for file in files:
        it.get(it.here, file)
        it.get(it.a, file)
    bundle = it.bundle(f"{name}.bundle", files)
    it.cf(it.here, "-l", bundle).logs("LOG: 8 locations found").exits(0)


# --- to the file server --------------------------------------------------------------------------


@row(29)
def copy_to_server(it: CfCluster, name: str) -> None:
    local, file = it.local(it.here, name), it.box.export / name
    it.cf(it.here, "-cp", local, file).logs(f"LOG: copied {local} to {file}").exits(0).prints()
    assert file.read_bytes() == local.read_bytes()
    it.cf(it.a, file).copied_from_peers(file)
    it.cf(it.here, file).used_existing(file)
    assert it.box.file_server.bytes_read(file) < FILE_BYTES


@row(30)
def copy_to_server_fail(it: CfCluster, name: str) -> None:
    local = it.local(it.here, name)
    target = it.box.export / "notexisting" / name
    it.cf(it.here, "-cp", local, target).logs(f"ERROR: cannot copy {local} to .*").exits(1)
    missing = it.here.disk / "missing"
    it.cf(it.here, "-cp", missing, it.box.export).logs("ERROR: file not found .*").exits(1)


@row(31)
def copy_to_server_wait(it: CfCluster, name: str) -> None:
    first, second = it.local(it.here, f"{name}.a", LONG_BYTES), it.local(it.here, f"{name}.b")
    earlier = len(it.box.file_server.writes())  # from other scenarios
    with it.slow(it.here):
        begun = it.cf(it.here, "-cp", first, it.box.export)
        wait_until(
            lambda: len(it.box.file_server.writes()) > earlier, PATIENCE_S, "the first file's bytes"
        )
        waiting = it.cf(it.here, "-cp", second, it.box.export)
        waiting.process.wait_for_stderr("LOG: no copy slot available. waiting", PATIENCE_S)
    begun.logs(f"LOG: copied {first} to {it.box.export}/.*").exits(0)
    waiting.logs(f"LOG: copied {second} to {it.box.export}/.*").exits(0)


@row(32)
def copy_no_register(it: CfCluster, name: str) -> None:
    local, file = it.local(it.here, name), it.box.export / name
    it.cf(it.here, "-cp", "-n", local, file).logs(f"LOG: copied {local} to {file}").exits(0)
    it.cf(it.a, file).copied(file)


@row(33)
def copy_bundle_to_server(it: CfCluster, name: str) -> None:
    files = [it.local(it.here, f"{name}.{number}") for number in range(4)]
    bundle = it.here.disk / f"{name}.bundle"
    bundle.write_text("".join(f"{file}\n" for file in files))
    target = it.box.export / f"{name}.d"
    target.mkdir()
    stderr_lines = it.cf(it.here, "-cp", bundle, target).exits(0)
    stderr_lines.logs(*(f"LOG: copied {file} to {target}/{file.name}" for file in files))
    assert {path.name for path in target.iterdir()} == {file.name for file in files}


@row(34)
def copy_bundle_to_server_with_error(it: CfCluster, name: str) -> None:
    files = [it.local(it.here, f"{name}.{number}") for number in range(4)]
    missing = [it.here.disk / f"notexisting.{number}" for number in range(2)]
    bundle = it.here.disk / f"{name}.bundle"
    bundle.write_text("".join(f"{file}\n" for file in (missing[0], *files, missing[1])))
    target = it.box.export / f"{name}.d"
    target.mkdir()
    stderr_lines = it.cf(it.here, "-cp", bundle, f"{target}/").exits(1)
    stderr_lines.logs(
        f"ERROR: cannot copy {missing[0]} .*",
        *(f"LOG: copied {file} to {target}/{file.name}" for file in files),
        f"ERROR: cannot copy {missing[1]} .*",
    )


@row(35)
def copy_to_server_offline(it: CfCluster, name: str) -> None:
    """Here the daemon is down. A missing tracker would be awaited for five seconds."""
    local, file = it.local(it.here, name), it.box.export / name
    stderr_lines = it.cf(it.here, "-cp", local, file, online=False).exits(0)
    stderr_lines.logs(re.escape(f"LOG: copied {local} to {file} (unsupervised)"))
    assert file.read_bytes() == local.read_bytes()


# --- the server ----------------------------------------------------------------------------------


@row(38)
def read_server_db(it: CfCluster, name: str) -> None:
    file = it.file(name)
    it.get(it.here, file)
    it.restart_tracker()
    it.cf(it.a, file).copied_from_peers(file)


@row()
def read_plain_server_db(it: CfCluster, name: str) -> None:
    """Differs: there is no database to import. Nodes report their replicas to a new tracker."""
    file = it.file(name)
    it.get(it.here, file)
    it.restart_tracker(forget=True)
    it.cf(it.a, file).copied_from_peers(file)


# --- the table -----------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def it(tmp_path_factory: pytest.TempPathFactory) -> Iterator[CfCluster]:
    require()
    with CfCluster(tmp_path_factory.mktemp("box")) as made:
        yield made


@pytest.mark.parametrize("run", [run for _, run in ROWS], ids=[name for name, _ in ROWS])
def test_scenario(it: CfCluster, run: Row) -> None:
    run(it, run.__name__)


def test_no_scenario_is_missing() -> None:
    entered = [number for name, _ in ROWS for number in name.split("-")[0].split("+")]

    assert sorted(entered) == sorted([*map(str, range(1, 39)), *["x"] * 5])
