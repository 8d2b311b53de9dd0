"""Detecting files in use, with real processes that open, map and pass them."""

from __future__ import annotations

import errno
import fcntl
import os
import signal
import socket
import subprocess
import sys
import textwrap
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from unittest.mock import patch

import pytest

from swarmcache.system.files import in_use
from swarmcache.system.files.in_use import OpenFiles, UseCheck, file_system_of
from swarmcache.system.files.process_scan import FileSystem
from swarmcache.system.procfs import MountInfo
from testbed.box import SFTP_SERVER, require, wait_until
from tests.support.disk_helpers import needs_root
from tests.support.loop_disks import loop_disk

NAME, OTHER_NAME = "object", "users link"


@pytest.fixture
def directory(root: Path) -> Iterator[Path]:
    """With one file that has two names."""
    root.mkdir()
    (root / NAME).write_bytes(b"content" * 1000)
    os.link(root / NAME, root / OTHER_NAME)
    yield root


@pytest.fixture(params=["lease", "proc"])
def check(request: pytest.FixtureRequest, directory: Path) -> Iterator[Callable[[], bool]]:
    """A function that says whether the file is unused, by leases or by /proc."""
    with opened(directory) as fd:
        use_check = UseCheck(fd)
        if request.param == "proc":
            use_check._leases = False
        assert use_check.offers_leases() == (request.param == "lease")

        def unused() -> bool:
            with use_check.unused([NAME], fd) as found:
                return found == {NAME}

        yield unused


@contextmanager
def opened(directory: Path) -> Iterator[int]:
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    yield fd
    os.close(fd)


def file_system(directory: Path) -> FileSystem:
    with opened(directory) as fd:
        return file_system_of(fd)


@contextmanager
def process(
    path: Path, script: str = "", uid: int | None = None, under: Sequence[str | Path] = ()
) -> Iterator[None]:
    """Another process that has opened ``path``, or run a Python script with it, and now waits.

    ``under``: a wrapper command.
    """
    command: list[str | Path] = ["sh", "-c", 'exec 3<"$1" && echo && exec cat', "sh", path]
    if script:
        program = textwrap.dedent(script) + "\nprint(flush=True)\nsys.stdin.read()\n"
        command = [sys.executable, "-c", program, path]
    with subprocess.Popen(
        [*under, *command], stdin=subprocess.PIPE, stdout=subprocess.PIPE, user=uid
    ) as popen:
        assert popen.stdin is not None
        assert popen.stdout is not None
        assert popen.stdout.readline() == b"\n"
        yield
        popen.stdin.close()
        assert popen.wait() == 0


MAPPED = """
    import mmap, os, sys
    with open(sys.argv[1], "rb") as file:
        mapping = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
    # Python keeps a descriptor of its own for the mapping, which would hide what is tested.
    for name in os.listdir("/proc/self/fd"):
        if int(name) > 2:
            try:
                os.close(int(name))
            except OSError:
                pass
"""


@pytest.mark.slow
@pytest.mark.parametrize("name", [NAME, OTHER_NAME])
@pytest.mark.parametrize("script", ["", MAPPED], ids=["open", "mapped"])
def test_a_file_that_another_process_has_open_or_mapped_is_in_use(
    check: Callable[[], bool], directory: Path, name: str, script: str
) -> None:
    assert check()
    with process(directory / name, script):
        assert not check()
    assert check()


@needs_root
@pytest.mark.slow
def test_a_file_that_another_user_has_open_is_in_use(
    check: Callable[[], bool], directory: Path
) -> None:
    directory.chmod(0o755)
    with process(directory / OTHER_NAME, uid=6001):
        assert not check()
    assert check()


def test_our_own_descriptor_counts_as_use(check: Callable[[], bool], directory: Path) -> None:
    with (directory / OTHER_NAME).open("rb"):
        assert not check()
    assert check()


def test_a_missing_file_is_not_in_use(check: Callable[[], bool], directory: Path) -> None:
    (directory / NAME).unlink()
    assert check()


@pytest.mark.slow
def test_an_open_during_eviction_blocks_harmlessly(directory: Path) -> None:
    """The opener reads the whole file or finds none, and the signal does not kill this process."""
    with ExitStack() as stack:
        fd = stack.enter_context(opened(directory))
        use_check = UseCheck(fd)
        with use_check.unused([NAME], fd) as unused:
            assert unused == {NAME}
            reader = subprocess.Popen(
                ["cat", directory / OTHER_NAME], stdout=subprocess.PIPE, stderr=subprocess.PIPE
            )
            # The kernel has sent its signal when the opener waits in the open.
            wait_until_in_open(reader.pid)
            with pytest.raises(BlockingIOError):
                os.open(NAME, os.O_RDONLY | os.O_NONBLOCK, dir_fd=fd)
            os.unlink(NAME, dir_fd=fd)
            os.unlink(OTHER_NAME, dir_fd=fd)
        output, errors = reader.communicate(timeout=20)

    assert (output, errors) == (b"content" * 1000, b"")


def wait_until_in_open(pid: int) -> None:
    """Wait until the process blocks in ``open`` on a lease."""
    wchan = Path(f"/proc/{pid}/wchan")  # the function in the kernel in which it sleeps
    wait_until(lambda: "break_lease" in wchan.read_text(), 20.0, "the opener waits for the lease")


def test_refused_leases_fall_back_to_proc(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    real = fcntl.fcntl

    def refuse(fd: int, command: int, argument: int = 0) -> int:
        if command == fcntl.F_SETLEASE:
            raise OSError(errno.EINVAL, "leases are off")
        return real(fd, command, argument)

    monkeypatch.setattr(fcntl, "fcntl", refuse)
    with opened(directory) as fd:
        use_check = UseCheck(fd)
        assert not use_check.offers_leases()
        with use_check.unused([NAME], fd) as unused:
            assert unused == {NAME}
        with (directory / OTHER_NAME).open("rb"), use_check.unused([NAME], fd) as unused:
            assert unused == set()
    assert sorted(os.listdir(directory)) == [NAME, OTHER_NAME]


# --- listings -------------------------------------------------------------------------------------


def test_files_open_or_mapped_in_other_processes_are_listed(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(in_use, "SEEN_MAX_S", 0.0)
    status = (directory / NAME).stat()
    file = (status.st_dev, status.st_ino)
    open_files = OpenFiles([file_system(directory)])

    assert open_files.among({file: 0.0}) == set()
    with process(directory / OTHER_NAME):
        assert open_files.among({file: 0.0, (0, 0): 0.0}) == {file}
    with process(directory / NAME, MAPPED):
        assert open_files.among({file: 0.0}) == {file}
    with open(directory / NAME, "rb"):
        assert open_files.among({file: 0.0}) == set(), "this process does not count"


@pytest.mark.parametrize(
    ("device", "fs_type", "is_used"),
    [
        ((0, 7), b"ext4", False),
        ((0, 8), b"btrfs", True),
        ((0, 9), b"btrfs", True),
        ((0, 7), b"overlay", True),
    ],
    ids=["another file system", "a subvolume", "the device in stat", "a hidden layer"],
)
@pytest.mark.parametrize("position", range(3))
def test_a_mapping_with_the_same_inode_counts_only_if_it_may_be_of_that_file(
    monkeypatch: pytest.MonkeyPatch,
    device: tuple[int, int],
    fs_type: bytes,
    is_used: bool,
    position: int,
) -> None:
    files = {(os.makedev(0, 9), inode): 0.0 for inode in (42, 43)}
    scan = in_use.Scan(mapped={(os.makedev(*device), inode) for _, inode in files})
    mounts = [
        MountInfo(2, 0, b"0:5", b"/", b"/container", b"overlay", b"", b""),
        MountInfo(3, 0, b"0:6", b"/", b"/second-cache", b"xfs", b"", b""),
    ]
    mounts.insert(position, MountInfo(1, 0, b"0:8", b"/", b"/cache", fs_type, b"", b""))
    monkeypatch.setattr(in_use, "scan_processes", lambda *_, **__: scan)
    monkeypatch.setattr(in_use, "read_mountinfo", lambda: mounts)

    assert OpenFiles([b"0:6", b"0:8"]).among(files) == (set(files) if is_used else set())


@pytest.mark.box
@pytest.mark.slow
def test_an_open_file_on_a_failing_disk_hides_no_other(
    directory: Path, check: Callable[[], bool], tmp_path: Path
) -> None:
    status = (directory / NAME).stat()
    file = (status.st_dev, status.st_ino)
    with loop_disk(tmp_path, "xfs", 320) as disk:
        other = disk.path / "other"
        other.touch()
        with process(other):
            disk.shut_down()
            with pytest.raises(OSError, match="Input/output error"):
                other.stat()
            assert check()
            with process(directory / NAME):
                assert not check()
                assert OpenFiles([file_system(directory)]).among({file: 0.0}) == {file}


@pytest.mark.box
@pytest.mark.slow
def test_an_open_file_on_a_hung_file_server_does_not_block_the_scan(
    directory: Path, check: Callable[[], bool], tmp_path: Path
) -> None:
    status = (directory / NAME).stat()
    file = (status.st_dev, status.st_ino)
    with file_server(tmp_path) as (mount, server), process(mount / "file"), hung(server):
        assert check()
        with process(directory / NAME):
            assert not check()
            assert OpenFiles([file_system(directory)]).among({file: 0.0}) == {file}


@contextmanager
def file_server(tmp_path: Path) -> Iterator[tuple[Path, subprocess.Popen[bytes]]]:
    """Mount a private file server with one file whose attributes are never cached."""
    require()
    export, mount = tmp_path / "export", tmp_path / "mount"
    for each in (export, mount):
        each.mkdir()
    (export / "file").touch()
    options = "passive,attr_timeout=0,entry_timeout=0,dir_cache=no"
    sshfs = ["sshfs", "-f", f"server:{export}", str(mount), "-o", options]
    with ExitStack() as stack:
        ours, theirs = (stack.enter_context(each) for each in socket.socketpair())
        server = stack.enter_context(popen([str(SFTP_SERVER)], theirs))
        stack.callback(server.kill)
        stack.enter_context(popen(sshfs, ours))
        wait_until(mount.is_mount, 20, "the mount")
        stack.callback(lambda: subprocess.run(["fusermount3", "-u", mount], check=True))
        yield mount, server


def popen(command: list[str], connection: socket.socket) -> subprocess.Popen[bytes]:
    return subprocess.Popen(command, stdin=connection.fileno(), stdout=connection.fileno())


@contextmanager
def hung(server: subprocess.Popen[bytes]) -> Iterator[None]:
    """Hang the server during the block, which must be short."""
    late = threading.Timer(10, lambda: server.send_signal(signal.SIGCONT))
    server.send_signal(signal.SIGSTOP)
    late.start()
    try:
        yield
        assert not late.finished.is_set(), "it was waited for"
    finally:
        late.cancel()
        server.send_signal(signal.SIGCONT)


@needs_root
@pytest.mark.slow
@pytest.mark.box
def test_a_file_that_is_open_through_another_mount_or_in_another_namespace_is_in_use(
    directory: Path, check: Callable[[], bool], tmp_path: Path
) -> None:
    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir()
    bind = 'mount --bind "$1" "$2" && shift 2 && exec "$@"'
    container = *("unshare", "--mount", "sh", "-c", bind, "sh"), directory, elsewhere
    with process(elsewhere / OTHER_NAME, under=container):
        assert not (elsewhere / OTHER_NAME).exists(), "it is in a namespace of its own"
        assert not check()
    assert check()


def test_the_proc_scan_is_cached(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(in_use, "SEEN_MAX_S", 3600.0)
    status = (directory / NAME).stat()
    open_files = OpenFiles([file_system(directory)])
    assert open_files.among({(status.st_dev, status.st_ino): 0.0}) == set()

    with process(directory / NAME):
        assert open_files.among({(status.st_dev, status.st_ino): 0.0}) == set()


@pytest.mark.parametrize(("scans_once", "scans"), [(True, 1), (False, 2)])
def test_an_old_scan_is_repeated_unless_one_is_enough(
    monkeypatch: pytest.MonkeyPatch, scans_once: bool, scans: int
) -> None:
    monkeypatch.setattr(in_use, "SEEN_MAX_S", -1.0)
    open_files = OpenFiles([], scans_once=scans_once)

    with patch.object(in_use, "scan_processes", return_value=in_use.Scan()) as scan:
        open_files.among({})
        open_files.among({})

    assert scan.call_count == scans


@pytest.mark.parametrize("has_leases", [True, False])
def test_each_file_of_a_batch_is_judged_by_itself(directory: Path, has_leases: bool) -> None:
    for name in ("first", "last"):
        (directory / name).touch()

    with opened(directory) as fd, (directory / NAME).open():
        use_check = UseCheck(fd)
        use_check._leases = has_leases
        with use_check.unused(["first", "absent", NAME, "last"], fd) as unused:
            assert unused == {"first", "absent", "last"}


def test_a_file_that_refuses_the_check_counts_as_used(directory: Path) -> None:
    with opened(directory) as fd:
        use_check = UseCheck(fd)
        assert use_check.offers_leases()

        with patch("os.open", side_effect=BlockingIOError), use_check.unused([NAME], fd) as unused:
            assert unused == set()
