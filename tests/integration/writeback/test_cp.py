"""``swarmcache cp``: copies are atomic and immediately cached, under all kinds of failure."""

from __future__ import annotations

import os
import resource
import shutil
import signal
import stat
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from types import FrameType, FunctionType
from typing import Any

import pytest

from swarmcache.engine.client import slot as write_slot
from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.engine.client.files.exchanges import TINY_FILE_MAX_BYTES
from swarmcache.engine.layout.user_tree import acl_for
from swarmcache.engine.wire.local import Answer, End, OfferReplica, Slot, WriteSlot
from swarmcache.errors import UsageError
from swarmcache.system.clock import now_s
from swarmcache.values.locations import COPY_PREFIX
from swarmcache.writeback import permissions
from swarmcache.writeback.copy import CopyOutcome, CopyProgress, copy_files
from swarmcache.writeback.temp_files import new_name
from swarmcache.writeback.tree.stager import LINK_OVER_DIRECTORY
from testbed.box import wait_until
from tests.support.disk_helpers import as_stranger, needs_root
from tests.support.hanging_disks import served_directory
from tests.support.local_daemons import COMMAND, PACKAGE_PARENT, PATIENCE_S, LocalDaemons
from tests.support.no_threads import refuse_call_threads
from tests.support.scripted_daemon import Asked, ScriptedDaemon

pytestmark = pytest.mark.slow

MIB = 1024 * 1024
CACHED_BYTES = TINY_FILE_MAX_BYTES + 1  # the smallest result that is cached
MTIME_NS = 1_600_000_000_123_456_789


class Nodes:
    """A tracker, two nodes, and a directory that both treat as a file server."""

    def __init__(self, directory: Path, local: LocalDaemons) -> None:
        self.directory = directory
        self.server = directory / "server"
        self.server.mkdir()
        settings = f'[file_servers.nfs]\npaths = ["{self.server}"]\n'
        local.start_tracker()
        self.first = local.start_daemon("first", settings)
        self.second = local.start_daemon("second", settings)

    def read_bytes(self) -> int:
        """Return the total bytes read from the file server under leases."""
        (server,) = self.first.status()["cluster"]["file_servers"]
        return int(server["read_bytes"])


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Nodes]:
    directory = tmp_path_factory.mktemp("nodes")
    with LocalDaemons(directory) as local:
        yield Nodes(directory, local)


@pytest.fixture
def server(nodes: Nodes, request: pytest.FixtureRequest) -> Path:
    """A directory on the file server for one test."""
    directory = nodes.server / str(request.node.name).replace("/", "-")
    directory.mkdir()
    return directory


@pytest.fixture
def client(nodes: Nodes) -> Iterator[BaseClient]:
    """A client of the first node."""
    with BaseClient(os.fsencode(nodes.first.socket)) as client:
        yield client


def make(path: Path, size_bytes: int = 1000, mtime_ns: int = MTIME_NS) -> Path:
    """Create a source with random content."""
    path.write_bytes(os.urandom(size_bytes))
    path.chmod(0o640)
    os.utime(path, ns=(mtime_ns, mtime_ns))
    return path


def without_daemon(directory: Path) -> BaseClient:
    """A client without a daemon."""
    return BaseClient(os.fsencode(directory / "no.sock"))


def copied(*sources: Path, to: Path, client: BaseClient | None = None) -> CopyOutcome:
    """Copy the sources and return the outcome of the last."""
    client = client or without_daemon(to)
    return list(copy_files(client, map(os.fsencode, sources), os.fsencode(to)))[-1]


def slot_after(event: threading.Event) -> Callable[[Asked], Iterator[Answer]]:
    """Script a daemon that grants a slot after ``event`` and accepts all replicas."""

    def answer(asked: Asked) -> Iterator[Answer]:
        if isinstance(asked.request, WriteSlot):
            yield Slot(None, "nfs")
            assert event.wait(PATIENCE_S)
            yield Slot(now_s() + PATIENCE_S, "nfs")
        elif isinstance(asked.request, OfferReplica):
            yield End()

    return answer


def copied_after(event: Callable[[], object], source: Path, target: Path) -> CopyOutcome:
    """Return the outcome of a copy that gets its slot only after ``event`` has run."""
    source.parent.chmod(0o700)
    happened = threading.Event()

    def show(progress: CopyProgress) -> None:
        if progress.waiting_for:
            event()
            happened.set()

    daemon = ScriptedDaemon(source.parent, slot_after(happened))
    with daemon, BaseClient(bytes(daemon.path)) as client:
        (outcome,) = copy_files(client, [bytes(source)], bytes(target), on_progress=show)
    return outcome


def names_in(directory: Path) -> set[str]:
    return {path.name for path in directory.iterdir()}


def tree_of(directory: Path) -> dict[Path, tuple[int, str | bytes | int]]:
    """Return the modes, file contents, link targets and mtimes below a directory."""
    found: dict[Path, tuple[int, str | bytes | int]] = {}
    for path in directory.rglob("*"):
        name, mode = path.relative_to(directory), path.lstat().st_mode
        if path.is_symlink():
            found[name] = (0, str(path.readlink()))
        elif path.is_dir():
            found[name] = (mode, "")
        else:
            found[name] = (mode, path.read_bytes())
            found[name / "mtime"] = (0, path.stat().st_mtime_ns)
    return found


# --- what a copy is ------------------------------------------------------------------------------


@pytest.mark.smoke
@pytest.mark.parametrize("size_bytes", [0, 3 * MIB + 17])
def test_a_copy_has_bytes_mode_and_time_and_is_cached_without_being_read_again(
    nodes: Nodes, server: Path, tmp_path: Path, size_bytes: int
) -> None:
    source, target = make(tmp_path / "source", size_bytes), server / "target"

    done = nodes.first.run("cp", source, target)

    assert (done.returncode, done.stdout, done.stderr) == (0, b"", b"")
    assert target.read_bytes() == source.read_bytes()
    status = target.stat()
    assert (stat.S_IMODE(status.st_mode), status.st_mtime_ns) == (0o640, MTIME_NS)
    assert names_in(server) == {"target"}
    for node in (nodes.second, nodes.first):
        (copy,) = node.get(target)
        assert Path(os.fsdecode(copy)).read_bytes() == source.read_bytes()
    assert nodes.read_bytes() == 0


def test_holes_are_preserved(tmp_path: Path) -> None:
    source, target = tmp_path / "source", tmp_path / "target"
    with source.open("wb") as file:
        for offset in (2 * MIB, 5 * MIB):
            file.seek(offset)
            file.write(b"data")
        file.truncate(9 * MIB + 1)

    assert copied(source, to=target).error == ""

    assert target.read_bytes() == source.read_bytes()
    assert target.stat().st_blocks * 512 <= 2 * MIB


@pytest.mark.smoke
def test_a_reader_of_the_destination_keeps_the_old_content(tmp_path: Path) -> None:
    source, target = make(tmp_path / "source"), tmp_path / "target"
    target.write_text("before")

    with open(target) as reader:
        assert not copied(source, to=target).error
        assert reader.read() == "before"

    assert target.read_bytes() == source.read_bytes()


@needs_root
def test_the_group_of_a_replaced_file_is_kept(tmp_path: Path) -> None:
    """Another user may have created the file, so their group gets only what all others get."""
    source = make(tmp_path / "source")
    for owner, mode in ((0, 0o640), (4001, 0o600)):
        target = make(tmp_path / f"of {owner}")
        os.chown(target, owner, 4242)

        assert not copied(source, to=target).error

        status = target.stat()
        assert (status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode)) == (0, 4242, mode)


def test_a_link_stays_and_its_target_is_replaced(tmp_path: Path) -> None:
    source = make(tmp_path / "source")
    (tmp_path / "elsewhere").mkdir()
    for name, leads_to in (("link", "elsewhere/old"), ("dangling", "elsewhere/new")):
        (tmp_path / name).symlink_to(leads_to)
    (tmp_path / "elsewhere/old").write_text("before")

    for name in ("link", "dangling"):
        assert not copied(source, to=tmp_path / name).error

        assert (tmp_path / name).is_symlink()
        assert (tmp_path / name).read_bytes() == source.read_bytes()


@pytest.mark.smoke
def test_several_sources_go_into_a_directory_and_one_that_fails_does_not_stop_the_others(
    nodes: Nodes, server: Path, tmp_path: Path
) -> None:
    first, last = make(tmp_path / "first"), make(tmp_path / "last \udcff\n")

    done = nodes.first.run("cp", first, tmp_path / "none", tmp_path, last, server)

    assert done.returncode == 4
    assert names_in(server) == {"first", "last \udcff\n"}
    assert (server / last.name).read_bytes() == last.read_bytes()
    said = done.stderr.decode().splitlines()
    assert [line.rpartition(": ")[2] for line in said] == [
        "No such file or directory",
        "is a directory",
    ]


def test_the_files_of_a_bundle_go_into_a_directory_and_the_list_does_not(
    nodes: Nodes, server: Path, tmp_path: Path
) -> None:
    (tmp_path / "below").mkdir()
    files = [make(tmp_path / "one"), make(tmp_path / "below/two")]
    listed = ["none.first", "one", str(files[1]), "one", "none.last"]
    (tmp_path / "x.bundle").write_text("\n".join(listed))

    done = nodes.first.run("cp", tmp_path / "x.bundle", server)

    assert done.returncode == 4
    assert names_in(server) == {"one", "two"}
    assert done.stderr.count(b"not copied") == 2
    for source in files:
        assert (server / source.name).read_bytes() == source.read_bytes()


def test_a_bundle_needs_a_directory_unless_declared_a_plain_file(tmp_path: Path) -> None:
    bundle, target = tmp_path / "x.bundle", tmp_path / "target"
    bundle.write_text("one\n")

    with pytest.raises(UsageError, match=r"DST must be a directory, for the files that .* lists"):
        copied(bundle, to=target)
    outcomes = copy_files(
        without_daemon(tmp_path), [os.fsencode(bundle)], os.fsencode(target), bundle=False
    )

    assert [outcome.error for outcome in outcomes] == [""]
    assert target.read_text() == "one\n"


def test_an_invalid_declared_bundle_is_reported(tmp_path: Path) -> None:
    (tmp_path / "data").write_bytes(b"\0")

    done = subprocess.run(
        [*COMMAND, "cp", "--bundle", tmp_path / "data", tmp_path],
        capture_output=True,
        text=True,
        check=False,
    )

    said = f"Invalid value for SRC... DST: '{tmp_path}/data': it is no list of paths"
    assert done.returncode == 2
    assert said in done.stderr


def test_of_two_sources_with_one_name_the_second_is_refused(tmp_path: Path) -> None:
    (tmp_path / "other").mkdir()
    (tmp_path / "to").mkdir()
    first, second = make(tmp_path / "same"), make(tmp_path / "other/same")

    outcome = copied(first, second, to=tmp_path / "to")

    assert outcome.error == "another source has the same destination"
    assert (tmp_path / "to/same").read_bytes() == first.read_bytes()


def test_a_destination_link_does_not_let_one_source_overwrite_another(
    tmp_path: Path,
) -> None:
    """``cp run/* there/run``, where ``latest`` pointed to the first checkpoint at the last copy."""
    run, there = tmp_path / "run", tmp_path / "there"
    run.mkdir()
    there.mkdir()
    first, second = make(run / "first"), make(run / "second")
    for each in (run, there):
        (each / "latest").symlink_to("first")

    assert copied(first, second, run / "latest", to=there).error == ""
    (run / "latest").unlink()
    (run / "latest").symlink_to("second")
    outcome = copied(first, second, run / "latest", to=there)

    assert outcome.error == "another source has the same destination"
    assert (there / "first").read_bytes() == first.read_bytes()


def test_links_and_files_of_several_directories_do_not_replace_one_another(tmp_path: Path) -> None:
    one, two, target = tmp_path / "one", tmp_path / "two", tmp_path / "target"
    for directory in (one, two, target):
        directory.mkdir()
    for each, other in ((one, two), (two, one)):
        make(each / f"best of {each.name}")
        (other / f"best of {each.name}").symlink_to(each)
        (each / "latest").symlink_to(each)

    sources = [bytes(one) + b"/.", bytes(two) + b"/."]
    for _ in range(2):
        outcomes = list(
            copy_files(without_daemon(tmp_path), sources, bytes(target), recursive=True)
        )
        errors = {outcome.source: outcome.error for outcome in outcomes if outcome.error}
        assert errors == {
            os.path.join(sources[1], name): "another source has the same destination"
            for name in (b"best of one", b"best of two", b"latest")
        }
        assert tree_of(target) == tree_of(one)


def test_a_failed_source_does_not_block_another_of_the_same_name(tmp_path: Path) -> None:
    (tmp_path / "there").mkdir()
    (tmp_path / "target").mkdir()
    gone, source = tmp_path / "gone/result", make(tmp_path / "there/result")
    names = [os.fsencode(path) for path in (gone, source, gone, source)]

    outcomes = list(copy_files(without_daemon(tmp_path), names, os.fsencode(tmp_path / "target")))

    assert [bool(outcome.error) for outcome in outcomes] == [True, False, True, False]
    assert (tmp_path / "target/result").read_bytes() == source.read_bytes()


def test_several_sources_need_a_directory(tmp_path: Path) -> None:
    source = make(tmp_path / "source")

    with pytest.raises(UsageError, match="must be a directory"):
        copied(source, source, to=tmp_path / "target")

    assert names_in(tmp_path) == {"source"}


def test_wrong_usage_says_what_was_expected(nodes: Nodes, tmp_path: Path) -> None:
    source = make(tmp_path / "source")

    for arguments in ([source], [source, source, tmp_path / "target"]):
        done = nodes.first.run("cp", *arguments)

        assert done.returncode == 2
        assert b"expected SRC and DST" in done.stderr or b"must be a directory" in done.stderr


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("target", "error"),
    [
        ("source", "source and destination are the same file"),
        ("hard link", "source and destination are the same file"),
        ("none/target", "cannot use the destination: No such file or directory"),
        ("none/", "the destination directory does not exist"),
        ("none/.", "the destination directory does not exist"),
        ("", "the destination directory does not exist"),
        ("source/target", "cannot use the destination: Not a directory"),
        ("fifo", "the destination is a special file"),
        ("loop", "cannot use the destination: Too many levels of symbolic links"),
        ("n" * 256, "cannot use the destination: File name too long"),
    ],
)
def test_an_impossible_destination_loses_nothing(tmp_path: Path, target: str, error: str) -> None:
    source = make(tmp_path / "source")
    bytes_before = source.read_bytes()
    os.link(source, tmp_path / "hard link")
    os.mkfifo(tmp_path / "fifo")
    (tmp_path / "loop").symlink_to("loop")
    before = names_in(tmp_path)

    target = target and f"{tmp_path}/{target}"
    (outcome,) = copy_files(without_daemon(tmp_path), [os.fsencode(source)], os.fsencode(target))

    assert outcome.error == error
    assert names_in(tmp_path) == before
    assert source.read_bytes() == bytes_before


# --- what goes wrong -----------------------------------------------------------------------------


@pytest.mark.smoke
def test_a_source_that_changes_meanwhile_is_not_copied(tmp_path: Path) -> None:
    source, target = make(tmp_path / "source", 2 * MIB), tmp_path / "target"
    target.write_text("before")

    def grow(_: CopyProgress) -> None:
        with open(source, "ab") as file:
            file.write(b"more")

    outcomes = copy_files(
        without_daemon(tmp_path), [os.fsencode(source)], os.fsencode(target), on_progress=grow
    )

    assert [outcome.error for outcome in outcomes] == ["the source was changed while it was copied"]
    assert target.read_text() == "before"
    assert names_in(tmp_path) == {"source", "target"}


@pytest.mark.parametrize("change", [Path.unlink, lambda path: path.rename(f"{path}.old")])
def test_a_source_that_is_removed_or_renamed_meanwhile_is_copied_all_the_same(
    client: BaseClient, server: Path, tmp_path: Path, change: Callable[[Path], object]
) -> None:
    """For example, by a job that keeps only its latest checkpoints."""
    source, target = make(tmp_path / "source", 2 * MIB), server / "target"
    content = source.read_bytes()

    def show(_: CopyProgress) -> None:
        if source.exists():
            change(source)

    (outcome,) = copy_files(client, [bytes(source)], bytes(target), on_progress=show)

    assert (outcome.error, outcome.not_registered) == ("", "")
    assert target.read_bytes() == content


def test_a_source_rewritten_with_its_old_mtime_is_not_copied(tmp_path: Path) -> None:
    source, target = make(tmp_path / "source", 2 * MIB), tmp_path / "target"

    def write(_: CopyProgress) -> None:
        make(source, 2 * MIB)

    (outcome,) = copy_files(
        without_daemon(tmp_path), [bytes(source)], bytes(target), on_progress=write
    )

    assert outcome.error == "the source was changed while it was copied"
    assert names_in(tmp_path) == {"source"}


def test_a_directory_removed_during_the_copy_is_an_ordinary_error(tmp_path: Path) -> None:
    source, directory = make(tmp_path / "source", 2 * MIB), tmp_path / "directory"
    directory.mkdir()

    def remove(_: CopyProgress) -> None:
        shutil.rmtree(directory, ignore_errors=True)

    outcomes = copy_files(
        without_daemon(tmp_path), [os.fsencode(source)], os.fsencode(directory), on_progress=remove
    )

    assert [outcome.error for outcome in outcomes] == [
        "cannot rename the copy to the destination: No such file or directory"
    ]


def test_a_full_file_server_leaves_the_destination_as_it_was(
    nodes: Nodes, server: Path, tmp_path: Path
) -> None:
    large, small = make(tmp_path / "large", MIB), make(tmp_path / "small")
    (server / "large").write_text("before")

    def limit() -> None:
        resource.setrlimit(resource.RLIMIT_FSIZE, (100_000, 100_000))

    done = subprocess.run(
        [*COMMAND, "cp", f"--socket={nodes.first.socket}", large, small, server],
        capture_output=True,
        check=False,
        env={},
        preexec_fn=limit,
    )

    assert done.returncode == 4
    assert b"cannot write the copy: File too large" in done.stderr
    assert names_in(server) == {"large", "small"}
    assert (server / "large").read_text() == "before"
    assert (server / "small").read_bytes() == small.read_bytes()


@pytest.mark.smoke
def test_without_a_daemon_the_file_is_copied_with_a_warning(tmp_path: Path) -> None:
    source, target = make(tmp_path / "source", CACHED_BYTES), tmp_path / "target"

    outcome = copied(source, to=target)

    assert outcome.error == ""
    assert "no daemon answers" in outcome.unsupervised
    assert "no daemon answers" in outcome.not_registered
    assert target.read_bytes() == source.read_bytes()


def test_without_a_daemon_errors_stand_out_from_warnings(tmp_path: Path) -> None:
    sources = [make(tmp_path / str(number)) for number in range(20)]
    (tmp_path / "to").mkdir()

    done = subprocess.run(
        [*COMMAND, "cp", f"--socket={tmp_path}/no", *sources, tmp_path / "none", tmp_path / "to"],
        capture_output=True,
        check=False,
    )

    said = done.stderr.splitlines()
    assert done.returncode == 4
    assert len(said) == 3
    assert [b"/none'" in line for line in said].count(True) == 1


def test_a_daemon_that_hangs_is_waited_for_once_and_not_for_each_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("swarmcache.engine.client.slot.SILENCE_MAX_S", 0.05)
    sources = [make(tmp_path / name, CACHED_BYTES) for name in "abc"]
    (tmp_path / "server").mkdir()
    tmp_path.chmod(0o700)

    with ScriptedDaemon(tmp_path, lambda _: []) as daemon, BaseClient(bytes(daemon.path)) as client:
        names, server = map(os.fsencode, sources), os.fsencode(tmp_path / "server")
        outcomes = list(copy_files(client, names, server))
        assert len(daemon.asked) == 1

    assert [outcome.error for outcome in outcomes] == ["", "", ""]
    reasons = {outcome.unsupervised for outcome in outcomes}
    assert reasons == {outcome.not_registered for outcome in outcomes}
    assert reasons == {"the daemon did not respond for 0 s"}


@pytest.mark.parametrize("times", range(1, 4))
@pytest.mark.parametrize(
    "function", [write_slot.HeldSlot.begin, threading.Thread.start, write_slot.HeldSlot.wait]
)
def test_an_interrupted_copy_releases_its_slot(
    tmp_path: Path, function: FunctionType, times: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """^C in a notebook, which keeps running. It arrives after the function's nth call returns, or
    after the function itself does."""
    refuse_call_threads(monkeypatch)
    left = times

    def trace(frame: FrameType, event: str, _: object) -> Any:
        nonlocal left
        if event == "return":
            left -= 1
            if not left:
                raise KeyboardInterrupt
        caller = frame.f_back
        assert caller is not None
        return trace if function.__code__ in (frame.f_code, caller.f_code) else None

    source = make(tmp_path / "source")
    tmp_path.chmod(0o700)
    daemon = ScriptedDaemon(tmp_path, lambda _: [Slot(None, "nfs")])
    with daemon, BaseClient(bytes(daemon.path)) as client:
        former = sys.gettrace()
        sys.settrace(trace)
        try:
            with pytest.raises(KeyboardInterrupt):
                copied(source, to=tmp_path / "target", client=client)
        finally:
            sys.settrace(former)
        wait_until(lambda: daemon.open_connections == 0, PATIENCE_S, "the slot to be given back")


@pytest.mark.as_root
@pytest.mark.parametrize("ahead_s", [100_000, -100])
@pytest.mark.box
def test_in_a_container_with_a_clock_of_its_own_it_is_copied_without_a_slot(
    nodes: Nodes, server: Path, tmp_path: Path, ahead_s: int
) -> None:
    source = make(tmp_path / "source")
    container = ["unshare", "--fork", "--kill-child", "--time", f"--boottime={ahead_s}"]

    done = subprocess.run(
        [*container, *COMMAND, "cp", f"--socket={nodes.first.socket}", source, server],
        capture_output=True,
        check=False,
        env={"PATH": os.defpath},
        timeout=PATIENCE_S,
    )

    assert done.returncode == 0
    assert b"copied without a slot" in done.stderr
    assert b"its clock differs from this process's (time namespace?)" in done.stderr


@needs_root
@pytest.mark.box
def test_copy_works_without_proc(tmp_path: Path) -> None:
    source, target = make(tmp_path / "source"), tmp_path / "target"
    hide = ["unshare", "--mount", "sh", "-c", 'mount -t tmpfs none /proc && exec "$@"', "sh"]

    subprocess.run(
        [*hide, *COMMAND, "cp", f"--socket={tmp_path}/no.sock", source, target],
        check=True,
        env={"PATH": os.defpath},
        timeout=PATIENCE_S,
    )

    assert target.read_bytes() == source.read_bytes()


def test_copy_works_at_the_thread_limit(
    nodes: Nodes, client: BaseClient, server: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    refuse_call_threads(monkeypatch)
    source, target = make(tmp_path / "source", CACHED_BYTES), server / "target"

    outcome = copied(source, to=target, client=client)

    assert (outcome.error, outcome.not_registered) == ("", "")
    assert "can't start new thread" in outcome.unsupervised
    assert target.read_bytes() == source.read_bytes()


def test_new_content_with_the_same_size_and_mtime_gets_another_mtime(
    nodes: Nodes, client: BaseClient, server: Path, tmp_path: Path
) -> None:
    """Otherwise a node that cached the old file would mistake it for the new one."""
    source, target = make(tmp_path / "source"), server / "target"
    assert copied(source, to=target, client=client).notes == []
    source.chmod(0o600)
    assert copied(source, to=target, client=client).notes == [
        "the destination was already identical"
    ]
    assert target.stat().st_mtime_ns == MTIME_NS
    assert stat.S_IMODE(target.stat().st_mode) == 0o600
    nodes.second.get(target)

    outcome = copied(make(source), to=target, client=client)

    assert (outcome.error, outcome.not_registered) == ("", "")
    assert outcome.notes == ["the source's mtime was not kept, so that caches notice the change"]
    assert target.stat().st_mtime_ns > MTIME_NS
    for node in (nodes.first, nodes.second):
        (copy,) = node.get(target)
        assert Path(os.fsdecode(copy)).read_bytes() == source.read_bytes()


def test_a_bumped_mtime_is_not_reset_by_the_next_copy(
    nodes: Nodes, client: BaseClient, server: Path, tmp_path: Path
) -> None:
    """For example, when a job is rerun."""
    source, target = make(tmp_path / "source"), server / "target"
    copied(source, to=target, client=client)
    nodes.second.get(target)
    copied(make(source), to=target, client=client)
    time_ns = target.stat().st_mtime_ns

    again = copied(source, to=target, client=client)
    (copy,) = nodes.second.get(target)

    assert Path(os.fsdecode(copy)).read_bytes() == source.read_bytes()
    assert again.notes == ["the destination was already identical"]
    assert target.stat().st_mtime_ns == time_ns > MTIME_NS

    copied(make(source), to=target, client=client)
    (copy,) = nodes.second.get(target)
    assert Path(os.fsdecode(copy)).read_bytes() == source.read_bytes()


def test_a_write_in_the_same_second_is_not_mistaken_for_the_copy(
    nodes: Nodes, client: BaseClient, server: Path, tmp_path: Path
) -> None:
    """With whole-second timestamps, the copy appears only after that second has passed."""
    time_ns = time.time_ns() // 10**9 * 10**9
    source = make(tmp_path / "source", CACHED_BYTES, time_ns)
    outcome = copied(source, to=server / "file", client=client)

    assert time.time_ns() >= time_ns + 10**9
    assert not outcome.error and not outcome.not_registered
    assert (server / "file").stat().st_mtime_ns == time_ns


def test_a_concurrent_write_is_not_mistaken_for_the_copy(
    nodes: Nodes, client: BaseClient, server: Path, tmp_path: Path
) -> None:
    """For example, two jobs wait for a slot and their sources have equal mtimes."""
    source, target = make(tmp_path / "source"), server / "target"

    def be_faster(progress: CopyProgress) -> None:
        if progress.done_bytes and not target.exists():
            nodes.second.get(make(target))

    (outcome,) = copy_files(
        client, [os.fsencode(source)], os.fsencode(target), on_progress=be_faster
    )

    assert outcome.error == ""
    for node in (nodes.first, nodes.second):
        (copy,) = node.get(target)
        assert Path(os.fsdecode(copy)).read_bytes() == source.read_bytes()
    assert outcome.notes == ["the source's mtime was not kept, so that caches notice the change"]


def test_of_two_copies_of_the_same_second_the_later_one_gets_another_time(
    client: BaseClient, server: Path, tmp_path: Path
) -> None:
    """With whole-second timestamps, both wait until that second has passed."""
    time_ns = time.time_ns() // 10**9 * 10**9
    source, target = make(tmp_path / "source", CACHED_BYTES, time_ns), server / "target"
    other = make(server / "other", CACHED_BYTES, time_ns)

    with ThreadPoolExecutor() as pool:
        copying = pool.submit(copied, source, to=target, client=client)
        wait_until(
            lambda: any(path.stat().st_mtime_ns == time_ns for path in server.glob(".*")),
            PATIENCE_S,
            "a copy that is complete and has its time",
        )
        other.rename(target)

    assert not copying.result().error and not copying.result().not_registered
    assert target.read_bytes() == source.read_bytes()
    assert target.stat().st_mtime_ns > time_ns


def test_a_destination_removed_meanwhile_does_not_stop_the_copy(tmp_path: Path) -> None:
    source, target = make(tmp_path / "source"), make(tmp_path / "target")

    outcome = copied_after(target.unlink, source, target)

    assert (outcome.error, outcome.unsupervised) == ("", "")
    assert target.read_bytes() == source.read_bytes()


@needs_root
@pytest.mark.box
def test_an_unwritable_directory_fails_before_the_wait_for_a_slot(tmp_path: Path) -> None:
    source, closed = make(tmp_path / "source"), tmp_path / "closed"
    closed.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "ro", "closed", closed], check=True)
    try:
        waited: list[bool] = []
        outcome = copied_after(lambda: waited.append(True), source, closed / "target")
    finally:
        subprocess.run(["umount", closed], check=True)

    assert outcome.error
    assert not waited


def test_a_log_that_grows_during_the_wait_for_a_slot_is_copied(tmp_path: Path) -> None:
    log, target = make(tmp_path / "log"), tmp_path / "target"

    def tell() -> None:
        with open(log, "a") as file:
            file.write("waits for its turn\n")

    outcome = copied_after(tell, log, target)

    assert (outcome.error, outcome.size_bytes) == ("", log.stat().st_size)
    assert target.read_bytes() == log.read_bytes()


def test_a_slow_source_disk_causes_no_write_after_the_slot_expires(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source, server = make(tmp_path / "source"), tmp_path / "server"
    server.mkdir()
    tmp_path.chmod(0o700)
    until_s, read_late, written_bytes = [0.0], threading.Event(), list[int]()
    granted, read = threading.Event(), os.preadv

    def answer(asked: Asked) -> Iterator[Answer]:
        if isinstance(asked.request, WriteSlot):
            until_s[0] = now_s() + 1.0
            yield Slot(until_s[0], "nfs")
            assert read_late.wait(PATIENCE_S)
            yield Slot(None, "nfs")
            assert granted.wait(PATIENCE_S)
            yield Slot(now_s() + PATIENCE_S, "nfs")
        elif isinstance(asked.request, OfferReplica):
            yield End()

    def answer_late(*arguments: Any) -> int:
        wait_until(lambda: now_s() > until_s[0], PATIENCE_S, "the end of the slot")
        read_late.set()
        return read(*arguments)

    def look(progress: CopyProgress) -> None:
        if progress.waiting_for:
            written_bytes.extend(path.stat().st_size for path in server.iterdir())
            granted.set()

    monkeypatch.setattr(os, "preadv", answer_late)
    with ScriptedDaemon(tmp_path, answer) as daemon, BaseClient(bytes(daemon.path)) as client:
        (outcome,) = copy_files(
            client, [os.fsencode(source)], os.fsencode(server), on_progress=look
        )

    assert (outcome.error, outcome.unsupervised) == ("", "")
    assert written_bytes == [0]


def test_small_files_share_a_slot_and_a_large_one_releases_it(tmp_path: Path) -> None:
    sizes = {"1": 1000, "2": 1000, "large": TINY_FILE_MAX_BYTES + 1, "small": 1000}
    sources = [os.fsencode(make(tmp_path / name, size)) for name, size in sizes.items()]
    (tmp_path / "server").mkdir()
    tmp_path.chmod(0o700)

    def answer(asked: Asked) -> Iterator[Answer]:
        if isinstance(asked.request, WriteSlot):
            yield Slot(now_s() + PATIENCE_S, "nfs")
        elif isinstance(asked.request, OfferReplica):
            yield End()

    with ScriptedDaemon(tmp_path, answer) as daemon, BaseClient(bytes(daemon.path)) as client:
        outcomes = list(copy_files(client, sources, os.fsencode(tmp_path / "server")))
        requests = [asked.request for asked in daemon.asked]

    assert [outcome.error for outcome in outcomes] == [""] * 4
    kinds = [type(each) for each in requests if isinstance(each, WriteSlot | OfferReplica)]
    assert kinds == [WriteSlot, OfferReplica, WriteSlot]


def test_a_copy_times_out_while_waiting_for_a_slot(tmp_path: Path) -> None:
    source, server = make(tmp_path / "source"), tmp_path / "server"
    server.mkdir()
    tmp_path.chmod(0o700)

    with (
        ScriptedDaemon(tmp_path, lambda _: [Slot(None, "nfs")]) as daemon,
        BaseClient(bytes(daemon.path)) as client,
    ):
        (outcome,) = copy_files(client, [bytes(source)], bytes(server), timeout_s=0.1)

    assert outcome.error == "not done within 0.1 s: all slots of nfs are taken"
    assert names_in(server) == set()


def test_a_copy_that_waits_says_so_in_the_log_of_its_job(tmp_path: Path) -> None:
    source, told = make(tmp_path / "source"), threading.Event()
    tmp_path.chmod(0o700)
    run = """
import sys
from swarmcache.engine.commands import app as commands
from swarmcache.writeback import main as cp_command
cp_command.WAIT_S = 0
sys.exit(commands.run(sys.argv[1:]))
"""

    with ScriptedDaemon(tmp_path, slot_after(told)) as daemon:
        words = ["cp", f"--socket={daemon.path}", str(source), str(tmp_path / "target")]
        copy = subprocess.Popen(
            [sys.executable, "-c", run, *words], cwd=PACKAGE_PARENT, stderr=subprocess.PIPE
        )
        assert copy.stderr is not None
        with copy.stderr:
            said = copy.stderr.readline()
            told.set()
            assert copy.stderr.read() == b""
        assert copy.wait(PATIENCE_S) == 0
    assert b"waiting, because all slots of nfs are in use" in said


@pytest.mark.box
def test_a_copy_times_out_on_a_hung_file_server(tmp_path: Path) -> None:
    source, served, server = make(tmp_path / "source"), tmp_path / "served", tmp_path / "server"
    served.mkdir()
    server.mkdir()
    run = """
import sys
from swarmcache.cli import main
from swarmcache.writeback import copy
copy.CLEANUP_S = 0.1
sys.exit(main())
"""

    with served_directory(served, server) as process:
        process.send_signal(signal.SIGSTOP)
        copy = subprocess.Popen(
            [sys.executable, "-c", run, "cp", "--timeout=0.1", source, server / "target"],
            cwd=PACKAGE_PARENT,
            stderr=subprocess.PIPE,
        )
        assert copy.stderr is not None
        with copy.stderr:
            said = copy.stderr.readline()
        # Only one thread remains, blocked in its call to the file server. On sshfs that call cannot
        # be killed; on NFS it can.
        threads = Path(f"/proc/{copy.pid}/task")
        killed = f"SigPnd:\t{1 << signal.SIGKILL - 1:016x}"

        def is_killed() -> bool:
            with suppress(OSError):  # another thread has just ended
                return any(killed in each.read_text() for each in threads.glob("*/status"))
            return False

        wait_until(is_killed, PATIENCE_S, "the end of cp")
        process.send_signal(signal.SIGCONT)

        assert copy.wait(PATIENCE_S) == 4
    assert os.fsencode(f"the file server :{served} did not answer in time") in said
    assert names_in(served) == set()


# --- what a kill leaves --------------------------------------------------------------------------

# A ``cp`` that suspends itself once, after a partial write.
STOPPING = [
    sys.executable,
    "-c",
    f"""
import os, signal, sys, time
sys.path.insert(0, {str(PACKAGE_PARENT)!r})
from swarmcache.cli import main
from swarmcache.engine.client import threads as calls
from swarmcache.writeback import main as cp_command
for number in (signal.SIGHUP, signal.SIGTERM):  # the test runner may ignore them
    signal.signal(number, signal.SIG_DFL)
signal.signal(signal.SIGINT, signal.default_int_handler)
parts = []
def show(bar, progress):
    if progress.done_bytes and not parts:
        parts.append(progress.done_bytes)
        os.kill(os.getpid(), signal.SIGSTOP)
        while True:  # the rest of a long copy, which only a signal ends
            calls.check_cancelled()
            time.sleep(0.01)
cp_command._Bar.show = show
sys.exit(main())
""",
]
StartCopy = Callable[[Path, Path], subprocess.Popen[bytes]]


@pytest.fixture
def start_cp(nodes: Nodes) -> Iterator[StartCopy]:
    """Start a ``cp`` and return once it has suspended itself."""
    with ExitStack() as stack:

        def start(source: Path, target: Path) -> subprocess.Popen[bytes]:
            process = subprocess.Popen(
                [*STOPPING, "cp", f"--socket={nodes.first.socket}", source, target],
                env={},
                stderr=subprocess.DEVNULL,
            )
            stack.callback(process.wait)
            stack.callback(process.kill)
            ended = os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
            assert ended is not None and ended.si_code == os.CLD_STOPPED
            return process

        yield start


def test_the_next_copy_removes_abandoned_files_but_not_live_ones(
    nodes: Nodes, server: Path, tmp_path: Path, start_cp: StartCopy
) -> None:
    alive = start_cp(make(tmp_path / "large", 2 * MIB), server / "target")
    (temporary,) = names_in(server)
    assert temporary.startswith(COPY_PREFIX)
    small = make(tmp_path / "small")

    nodes.first.run("cp", small, server)
    assert names_in(server) == {temporary, "small"}

    alive.kill()
    alive.wait()
    done = nodes.first.run("cp", small, server / "other")

    assert names_in(server) == {"small", "other"}
    assert f"removed {temporary}" in done.stderr.decode()


def test_a_starting_copy_is_not_reported_as_killed(tmp_path: Path) -> None:
    """Its file exists but is not locked yet, so it retries with another."""
    (tmp_path / "target").mkdir()
    (tmp_path / "target" / new_name()).touch()

    outcome = copied(make(tmp_path / "source"), to=tmp_path / "target")

    assert outcome.notes == []
    assert names_in(tmp_path / "target") == {"source"}


def test_abandoned_files_are_removed_from_every_directory_of_a_tree(
    nodes: Nodes, server: Path, tmp_path: Path, start_cp: StartCopy
) -> None:
    results = tmp_path / "results"
    for name in ("one", "two"):
        (results / name).mkdir(parents=True)
        (server / name).mkdir()
        killed = start_cp(make(results / name / "file", 2 * MIB), server / name)
        killed.kill()
        killed.wait()
        assert len(names_in(server / name)) == 1

    nodes.first.run("cp", "-r", f"{results}/.", server)

    assert names_in(server / "one") == names_in(server / "two") == {"file"}


def test_a_copy_terminated_by_the_scheduler_leaves_nothing(
    server: Path, tmp_path: Path, start_cp: StartCopy
) -> None:
    source = make(tmp_path / "source", 2 * MIB)
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGINT, signal.SIGUSR2, signal.SIGXCPU):
        process = start_cp(source, server / "target")

        process.send_signal(number)
        process.send_signal(signal.SIGCONT)

        assert process.wait(timeout=PATIENCE_S) == 128 + number
        assert names_in(server) == set()


# --- directories ---------------------------------------------------------------------------------


def test_a_directory_is_copied_with_all_below_it(
    client: BaseClient, server: Path, tmp_path: Path
) -> None:
    results = tmp_path / "results"
    (results / "runs" / "empty").mkdir(parents=True)
    (results / "closed").mkdir()
    for name in ("log", "runs/1", "closed/2"):
        make(results / name, CACHED_BYTES)
    (results / "latest").symlink_to("runs/1")
    (results / "nowhere").symlink_to("/nothing")
    (results / "closed").chmod(0o550)
    named = tmp_path / "named"
    named.symlink_to(results)

    for to, there in ((server, server / "named"), (server / "new", server / "new")):
        notice, *outcomes = copy_files(client, [bytes(named)], bytes(to), recursive=True)
        assert "is a symbolic link" in notice.notes[0]
        assert [outcome.error for outcome in outcomes] == [""] * 3
        assert tree_of(there) == tree_of(results)
        assert client.get(there / "closed" / "2").hit


def test_temporary_files_of_another_copy_are_skipped(tmp_path: Path) -> None:
    results, target = tmp_path / "results", tmp_path / "target"
    results.mkdir()
    for name in ("done", f"{COPY_PREFIX}1"):
        make(results / name)

    outcomes = list(
        copy_files(without_daemon(tmp_path), [bytes(results)], bytes(target), recursive=True)
    )

    assert [outcome.error for outcome in outcomes] == [""]
    assert names_in(target) == {"done"}


def test_existing_directories_are_merged(tmp_path: Path) -> None:
    results, target = tmp_path / "results", tmp_path / "target"
    results.mkdir()
    target.mkdir()
    make(results / "new")
    make(target / "old")
    (results / "link").symlink_to("new")
    (target / "link").symlink_to("old")

    for _ in range(2):
        here = os.path.join(bytes(results), b".")
        outcomes = list(copy_files(without_daemon(tmp_path), [here], bytes(target), recursive=True))
        assert [outcome.error for outcome in outcomes] == [""]
    assert names_in(target) == {"new", "old", "link"}
    assert (target / "link").readlink() == Path("new")


@needs_root
def test_a_read_only_directory_keeps_its_mode_across_interrupted_copies(
    root: Path,
) -> None:
    results, target = root / "results", root / "target"
    root.mkdir()
    root.chmod(0o777)

    def interrupt(progress: CopyProgress) -> None:
        if progress.index == 1:
            raise KeyboardInterrupt

    with as_stranger():
        (results / "closed").mkdir(parents=True)
        for name in ("1", "2"):
            make(results / "closed" / name)
        (results / "closed").chmod(0o550)

        here, client = [bytes(results) + b"/."], without_daemon(root)
        (target / "closed").mkdir(0o550, parents=True)
        with pytest.raises(KeyboardInterrupt):
            list(copy_files(client, here, bytes(target), recursive=True, on_progress=interrupt))
        assert names_in(target / "closed") == set()
        assert stat.S_IMODE((target / "closed").stat().st_mode) == 0o550

        outcomes = list(copy_files(client, here, bytes(target), recursive=True))
        assert [outcome.error for outcome in outcomes] == ["", ""]
        assert tree_of(target) == tree_of(results)


@needs_root
def test_a_read_only_directory_can_be_copied_into_a_writable_one_of_another_user(
    root: Path,
) -> None:
    """Only its owner could change the mode, and no change is needed."""
    results, shared = root / "results", root / "shared"
    (results / "runs").mkdir(parents=True)
    source = make(results / "runs" / "log")
    source.chmod(0o644)
    (results / "runs").chmod(0o555)
    (shared / "runs").mkdir(parents=True)
    (shared / "runs").chmod(0o777)

    with as_stranger():
        copy = copy_files(
            without_daemon(root), [bytes(results / "runs")], bytes(shared), recursive=True
        )
        assert [outcome.error for outcome in copy] == [""]

    assert (shared / "runs" / "log").read_bytes() == source.read_bytes()
    assert stat.S_IMODE((shared / "runs").stat().st_mode) == 0o777


def test_a_directory_created_concurrently_does_not_stop_the_copy(
    tmp_path: Path,
) -> None:
    """For example, each task of an array job copies a part of the results."""
    results, target = tmp_path / "results", tmp_path / "target"
    results.mkdir()
    make(results / "part")

    def be_quicker(_: FrameType, event: str, called: object) -> None:
        if event == "c_call" and called is os.mkdir:
            target.mkdir(exist_ok=True)

    sys.setprofile(be_quicker)
    try:
        outcomes = list(
            copy_files(without_daemon(tmp_path), [bytes(results)], bytes(target), recursive=True)
        )
    finally:
        sys.setprofile(None)

    assert [outcome.error for outcome in outcomes] == [""]
    assert names_in(target) == {"part"}


def test_a_link_planted_in_the_target_is_not_followed(tmp_path: Path) -> None:
    source, shared, home = tmp_path / "source", tmp_path / "shared", tmp_path / "home"
    (source / "conf").mkdir(parents=True)
    home.mkdir()
    shared.mkdir()
    make(source / "conf" / "keys")
    (shared / "conf").symlink_to(home)
    named = tmp_path / "named"
    named.symlink_to(shared)  # a link that the user names is followed

    for copied_from in (b"/.", b"/conf"):  # the directory's contents, or the directory itself
        (outcome,) = copy_files(
            without_daemon(tmp_path), [bytes(source) + copied_from], bytes(named), recursive=True
        )
        assert outcome.error == "File exists"
    assert names_in(home) == set()


def test_a_file_in_a_tree_replaces_a_link_and_not_its_target(
    tmp_path: Path,
) -> None:
    """The link may come from an earlier copy of the source, or from another user."""
    results, target = tmp_path / "results", tmp_path / "target"
    results.mkdir()
    target.mkdir()
    older = make(tmp_path / "older")
    before = older.read_bytes()
    for name, leads_to in (("best", "../older"), ("dangling", "../none")):
        make(results / name, len(leads_to))
        (target / name).symlink_to(leads_to)

    here = bytes(results) + b"/."
    outcomes = list(copy_files(without_daemon(tmp_path), [here], bytes(target), recursive=True))

    assert [(outcome.error, outcome.notes) for outcome in outcomes] == [("", [])] * 2
    assert tree_of(target) == tree_of(results)
    assert older.read_bytes() == before
    assert names_in(tmp_path) == {"results", "target", "older"}


@needs_root
@pytest.mark.box
def test_a_failed_link_leaves_the_old_entry(tmp_path: Path) -> None:
    source, target = tmp_path / "source", tmp_path / "target"
    source.mkdir()
    target.mkdir()
    (source / "notes").symlink_to("elsewhere")
    # Inodes for the directory and two files, but not for a link.
    subprocess.run(["mount", "-t", "tmpfs", "-o", "nr_inodes=3", "full", target], check=True)
    try:
        for name in ("notes", "other"):
            make(target / name)
        (outcome,) = copy_files(
            without_daemon(tmp_path), [bytes(source) + b"/."], bytes(target), recursive=True
        )
        assert outcome.error == "No space left on device"
        assert names_in(target) == {"notes", "other"}
    finally:
        subprocess.run(["umount", target], check=True)


def test_failed_entries_are_reported_and_withhold_the_files_beside_them(tmp_path: Path) -> None:
    results, target = tmp_path / "results", tmp_path / "target"
    (results / "taken").mkdir(parents=True)
    (results / "link").symlink_to("file")
    os.mkfifo(results / "pipe")
    make(results / "file")
    make(results / "taken" / "below")
    target.mkdir()
    make(target / "taken")
    (target / "link").mkdir()

    sources = [bytes(results) + b"/."]
    outcomes = list(copy_files(without_daemon(tmp_path), sources, bytes(target), recursive=True))
    errors = {os.path.basename(each.destination): each.error for each in outcomes if each.error}
    assert errors == {
        b"file": f"withheld, because '{results}/./taken' was not copied",
        b"link": LINK_OVER_DIRECTORY,
        b"pipe": "is neither a file nor a directory",
        b"taken": "File exists",
    }
    assert names_in(target) == {"link", "taken"}

    (target / "link").rmdir()
    (target / "taken").unlink()
    outcomes = list(copy_files(without_daemon(tmp_path), sources, bytes(target), recursive=True))
    assert [os.path.basename(each.source) for each in outcomes if each.error] == [b"pipe"]
    assert (target / "file").read_bytes() == (results / "file").read_bytes()

    into_itself = list(
        copy_files(without_daemon(tmp_path), [bytes(tmp_path)], bytes(target), recursive=True)
    )
    assert ["into itself" in outcome.error for outcome in into_itself] == [True]


# --- file servers with special behaviour ---------------------------------------------------------


def test_a_slow_commit_is_not_repeated_for_every_window(tmp_path, monkeypatch):
    commits = []

    def commit(fd):
        commits.append(fd)
        time.sleep(0.3)

    monkeypatch.setattr(os, "fdatasync", commit)
    (tmp_path / "server").mkdir()
    sources = [make(tmp_path / name, 4 * MIB) for name in ("a", "b")]

    assert not copied(*sources, to=tmp_path / "server").error

    assert len(commits) == 2  # the first window, and the probe that rules out a slow link
    assert all((tmp_path / "server" / s.name).read_bytes() == s.read_bytes() for s in sources)


def test_copy_succeeds_where_flock_fails_with_errno_524(tmp_path, monkeypatch):
    def flock(*_):
        raise OSError(524, "Unknown error 524")

    monkeypatch.setattr("fcntl.flock", flock)
    source = make(tmp_path / "source")

    assert not copied(source, to=tmp_path / "copy").error
    assert (tmp_path / "copy").read_bytes() == source.read_bytes()


@pytest.mark.parametrize("identical", [False, True])
def test_the_acl_of_a_replaced_file_is_kept(tmp_path, identical):
    source, target = make(tmp_path / "source"), make(tmp_path / "target", 10)
    if identical:
        shutil.copy2(source, target)
    source.chmod(0o700)  # applied last, this mode would clear the ACL's mask
    os.setxattr(target, permissions.POSIX, acl_for(54321))

    assert not copied(source, to=target).error

    assert os.getxattr(target, permissions.POSIX) == acl_for(54321)
    assert target.read_bytes() == source.read_bytes()


@needs_root
def test_the_acl_of_another_users_file_is_dropped_with_a_note(tmp_path):
    source, target = make(tmp_path / "source"), make(tmp_path / "target", 10)
    os.setxattr(target, permissions.POSIX, acl_for(54321))
    os.chown(target, 54321, -1)

    assert any("ACL was not kept" in note for note in copied(source, to=target).notes)
    assert permissions.read_acl(bytes(target)) is None


def test_an_nfs4_acl_counts_only_if_it_names_a_user_or_group():
    def encode(*names):
        entries = (struct.pack(">4I", 0, 0, 1, len(n)) + n + bytes(-len(n) % 4) for n in names)
        return struct.pack(">I", len(names)) + b"".join(entries)

    assert not permissions.names_principals(encode(b"OWNER@", b"GROUP@", b"EVERYONE@"))
    assert permissions.names_principals(encode(b"OWNER@", b"EVERYONE@", b"1000"))
