"""Identifying the source behind a file descriptor, against the real kernel."""

from __future__ import annotations

import ctypes
import errno
import io
import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, nullcontext
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest

from swarmcache.engine.client.names import _unescaped
from swarmcache.engine.config import load
from swarmcache.engine.daemon.sources import examiner as examiner_module
from swarmcache.engine.daemon.sources.examiner import SourceExaminer, SourceFile
from swarmcache.engine.daemon.sources.reader import Source
from swarmcache.errors import SourceChanged, SourceFailed, SourceUnreadable
from swarmcache.system import procfs
from swarmcache.system.files.mount_table import MountEntry, MountTable, find_mount
from testbed.box import REPOSITORY
from tests.support.disk_helpers import as_stranger, needs_root
from tests.support.users import ANN

NO_SETTINGS = load({}, {}, Path("/dev/null"))
MOUNTED_FOR_ONE = """
import os, socket, subprocess, sys
theirs, victim, file, sock = sys.argv[1:]
subprocess.run(["mount", "--make-rprivate", "/"], check=True)
subprocess.run(["mount", "--bind", theirs, victim], check=True)
fd = os.open(file, os.O_RDONLY)
assert os.read(fd, 6) == b"theirs"
with socket.socket(socket.AF_UNIX) as client:
    client.connect(sock)
    socket.send_fds(client, [b"x"], [fd])
    client.recv(1)  # the mount is there as long as we are
"""


@pytest.fixture
def examiner() -> Iterator[SourceExaminer]:
    examiner = SourceExaminer(NO_SETTINGS)
    yield examiner
    examiner.close()


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path.resolve() / "data.hdf"
    path.write_bytes(b"content")
    os.utime(path, ns=(1, 1_700_000_000_123_456_789))
    return path


def examine(examiner: SourceExaminer, path: Path | str, flags: int = os.O_RDONLY) -> SourceFile:
    fd = os.open(path, flags)
    try:
        return examiner.examine(fd)
    finally:
        os.close(fd)


def test_a_file_has_the_name_size_and_time_that_the_kernel_says(
    examiner: SourceExaminer, file: Path
) -> None:
    version = examine(examiner, file).version

    assert version.path == os.fsencode(file)
    assert version.size_bytes == 7
    assert version.mtime_ns == 1_700_000_000_123_456_789


def test_an_mtime_beyond_64_bits_is_refused(examiner: SourceExaminer) -> None:
    # other file systems have a smaller time range
    with tempfile.NamedTemporaryFile(dir="/dev/shm") as file:
        for year, time_s in ((1600, -11_676_096_000), (2400, 13_569_465_600)):
            os.utime(file.name, (time_s, time_s))

            with pytest.raises(SourceUnreadable, match="between the years 1677 and 2262"):
                examine(examiner, file.name)
            assert examiner.examine_all([file.fileno()]) == [None], year


def test_a_symbolic_link_leads_to_the_real_path(
    examiner: SourceExaminer, file: Path, tmp_path: Path
) -> None:
    (tmp_path / "directory").symlink_to(file.parent)
    (file.parent / "link").symlink_to(file)

    assert examine(examiner, tmp_path / "directory" / "link").version.path == os.fsencode(file)


@pytest.mark.parametrize(
    "name", ["a b", "new\nline", "tab\t", "back\\slash", "ümlaut", "x (deleted)"]
)
def test_unusual_names_are_accepted(examiner: SourceExaminer, tmp_path: Path, name: str) -> None:
    path = tmp_path.resolve() / name
    path.write_bytes(b"x")

    assert examine(examiner, path).version.path == os.fsencode(path)


def test_a_name_that_is_not_utf8_is_accepted(examiner: SourceExaminer, tmp_path: Path) -> None:
    path = os.fsencode(tmp_path.resolve()) + b"/\xff\xfe"
    fd = os.open(path, os.O_RDWR | os.O_CREAT)
    try:
        assert examiner.examine(fd).version.path == path
    finally:
        os.close(fd)


def test_a_file_of_a_pseudo_file_system_is_refused(examiner: SourceExaminer) -> None:
    """Its size is 0 whatever it contains, so the copy would be empty."""
    with pytest.raises(SourceUnreadable, match="proc"):
        examine(examiner, "/proc/version")


def test_a_deleted_file_is_refused(examiner: SourceExaminer, file: Path) -> None:
    fd = os.open(file, os.O_RDONLY)
    file.unlink()
    try:
        with pytest.raises(SourceUnreadable, match="cannot resolve this path"):
            examiner.examine(fd)
        Path(f"{file} (deleted)").write_bytes(b"content")
        with pytest.raises(SourceUnreadable, match="cannot resolve this path"):
            examiner.examine(fd)
    finally:
        os.close(fd)


def test_a_file_whose_directory_is_gone_is_refused(
    examiner: SourceExaminer, tmp_path: Path
) -> None:
    directory = tmp_path / "directory"
    directory.mkdir()
    (directory / "file").write_bytes(b"x")
    fd = os.open(directory / "file", os.O_RDONLY)
    (directory / "file").unlink()
    directory.rmdir()
    directory.write_bytes(b"a file where the directory was")
    try:
        with pytest.raises(SourceUnreadable, match="cannot resolve this path"):
            examiner.examine(fd)
    finally:
        os.close(fd)


def test_a_file_that_was_replaced_is_refused(examiner: SourceExaminer, file: Path) -> None:
    fd = os.open(file, os.O_RDONLY)
    (file.parent / "new").write_bytes(b"content")
    os.replace(file.parent / "new", file)
    try:
        with pytest.raises(SourceUnreadable, match="cannot resolve this path"):
            examiner.examine(fd)
    finally:
        os.close(fd)


def test_a_hard_link_has_the_name_by_which_it_was_opened(
    examiner: SourceExaminer, file: Path
) -> None:
    other = file.parent / "other"
    os.link(file, other)

    assert examine(examiner, other).version.path == os.fsencode(other)
    assert examine(examiner, file).version.path == os.fsencode(file)


def test_a_memory_file_is_refused(examiner: SourceExaminer) -> None:
    fd = ctypes.CDLL(None).memfd_create(b"data", 0)  # not every Python has it in os
    try:
        with pytest.raises(SourceUnreadable):
            examiner.examine(fd)
    finally:
        os.close(fd)


@pytest.mark.parametrize("flags", [os.O_WRONLY, os.O_PATH, os.O_WRONLY | os.O_APPEND])
def test_an_unreadable_descriptor_is_refused(
    examiner: SourceExaminer, file: Path, flags: int
) -> None:
    with pytest.raises(SourceUnreadable, match="not open for reading"):
        examine(examiner, file, flags)


@pytest.mark.parametrize("path", ["/", "/dev/null", "/proc/self"])
def test_only_regular_files_are_accepted(examiner: SourceExaminer, path: str) -> None:
    with pytest.raises(SourceUnreadable, match="not a regular file"):
        examine(examiner, path)


def test_pipes_and_sockets_are_refused(examiner: SourceExaminer) -> None:
    reading, writing = os.pipe()
    try:
        with pytest.raises(SourceUnreadable, match="not a regular file"):
            examiner.examine(reading)
    finally:
        os.close(reading)
        os.close(writing)


def test_a_changed_file_is_another_version(examiner: SourceExaminer, file: Path) -> None:
    version = examine(examiner, file).version
    fd = os.open(file, os.O_RDONLY)
    try:
        assert Source(fd, version, None).is_same()
        os.utime(file, ns=(1, 1_700_000_000_123_456_790))
        assert not Source(fd, version, None).is_same()
        os.utime(file, ns=(1, version.mtime_ns))
        assert Source(fd, version, None).is_same()
        os.truncate(file, 6)
        os.utime(file, ns=(1, version.mtime_ns))
        assert not Source(fd, version, None).is_same()
    finally:
        os.close(fd)


def test_a_file_below_a_configured_prefix_is_shared_and_uses_that_file_server(
    file: Path,
) -> None:
    options = {"file_servers.corpora.paths": [str(file.parent)]}
    config = load(options, {}, Path("/dev/null"))
    examiner = SourceExaminer(config)
    source = examine(examiner, file)
    examiner.close()

    assert source.file_server == "corpora"
    assert source.version.shared


def mounted(examiner: SourceExaminer, fs_type: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Pretend that every path is on a file system of this type."""
    mounts = {b"/": MountEntry(b"/", fs_type, "nfs01:/export")}
    monkeypatch.setattr(examiner._mounts, "current", lambda: mounts)


@pytest.mark.parametrize("fs_type", ["nfs", "nfs4", "lustre", "fuse.sshfs", "beegfs", "9p", "new"])
def test_non_local_file_systems_are_shared(
    examiner: SourceExaminer, file: Path, fs_type: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    mounted(examiner, fs_type, monkeypatch)
    source = examine(examiner, file)

    assert source.file_server == "nfs01:/export"
    assert source.version.shared


@pytest.mark.parametrize(
    ("fs_type", "links", "has_volume"), [("nfs", 1, False), ("nfs4", 2, True), ("lustre", 1, True)]
)
def test_an_export_has_a_volume_once_it_is_known_not_to_be_btrfs(
    examiner, file, monkeypatch, fs_type, links, has_volume
):
    mounted(examiner, fs_type, monkeypatch)
    root = Mock(return_value=Mock(st_nlink=links))

    def stat(path, *, follow_symlinks=True):  # only the call for the mount point follows links
        return root(path) if follow_symlinks else os.lstat(path)

    monkeypatch.setattr(examiner_module, "os", SimpleNamespace(**vars(os) | {"stat": stat}))
    assert bool(examiner.volume_of(bytes(file))) == (fs_type == "lustre")

    examine(examiner, file)
    examine(examiner, file)

    assert bool(examiner.volume_of(bytes(file))) == has_volume
    assert root.call_count == (fs_type != "lustre")


def test_a_user_mount_cannot_impersonate_a_file_server(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a user whose mount hangs could occupy all slots of that file server."""
    options = {"file_servers.corpora.paths": [str(file.parent)]}
    examiner = SourceExaminer(load(options, {}, Path("/dev/null")))
    own = MountEntry(os.fsencode(file.parent), "fuse.sshfs", "nfs01:/export", uid=ANN)
    monkeypatch.setattr(examiner._mounts, "current", lambda: {own.point: own})

    source = examine(examiner, file)
    examiner.close()

    assert source.file_server == f"nfs01:/export of uid {ANN}"
    assert not source.version.shared


@pytest.mark.parametrize("fs_type", ["ext4", "overlay", "tmpfs", "xfs"])
def test_equal_paths_on_local_file_systems_of_two_machines_are_two_files(
    examiner: SourceExaminer, file: Path, fs_type: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    mounted(examiner, fs_type, monkeypatch)
    source = examine(examiner, file)

    assert not source.version.shared
    assert source.file_server != "nfs01:/export"
    assert source.file_server.endswith("nfs01:/export")


def test_a_batch_gives_the_same_versions_as_single_calls(
    examiner: SourceExaminer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    names = ["a", "deep/b", "deep/over", "deep/c", "gone"]
    (tmp_path / "deep").mkdir()
    files = [tmp_path / name for name in names]
    for file in files:
        file.write_text(file.name)
    local = MountEntry(b"/", "ext4", "/dev/sda")
    # a file mounted over a file
    over = MountEntry(os.fsencode(files[2].resolve()), "nfs", "nfs01:/export")
    monkeypatch.setattr(examiner._mounts, "current", lambda: {b"/": local, over.point: over})
    with ExitStack() as stack:
        fds = [stack.enter_context(file.open("rb")).fileno() for file in files]
        fds.append(stack.enter_context(files[0].open("ab")).fileno())
        fds.append(os.open(tmp_path, os.O_RDONLY))
        stack.callback(os.close, fds[-1])
        files[-1].unlink()

        found = [each and each.version for each in examiner.examine_all(fds)]

        assert found[:4] == [examiner.examine(fd).version for fd in fds[:4]]
        assert [bool(each and each.shared) for each in found[:4]] == [False, False, True, False]
        assert found[4:] == [None, None, None]


def test_the_mount_table_finds_the_mount_of_a_path(tmp_path: Path) -> None:
    table = MountTable()
    try:
        mounts = table.current()
        assert find_mount(mounts, b"/proc/self/status").fs_type == "proc"
        assert find_mount(mounts, b"/proc").point == b"/proc"
        assert find_mount(mounts, b"/processes/of/mine").point == find_mount(mounts, b"/").point
    finally:
        table.close()


@pytest.mark.parametrize(
    ("fs_type", "options", "uid"),
    [
        ("fuse.sshfs", "rw,user_id=1001,group_id=100,allow_other", 1001),
        ("fuseblk", "rw,user_id=0,group_id=0,blksize=4096", 0),
        ("fuse.glusterfs", "rw,max_read=131072", 0),
        ("nfs4", "rw,user_id=1001", 0),
    ],
)
def test_the_mount_table_knows_the_owner_of_a_fuse_mount(
    fs_type: str, options: str, uid: int
) -> None:
    line = f"36 35 0:50 / /home/ann/mnt rw,nosuid shared:7 - {fs_type} nfs01:/export {options}\n"
    table = MountTable()
    table.close()
    table._file = io.BytesIO(line.encode())  # type: ignore[assignment]

    (mount,) = table._read().values()

    assert mount == MountEntry(b"/home/ann/mnt", fs_type, "nfs01:/export", uid, mount_id=36)


@pytest.mark.parametrize(
    ("field", "plain"),
    [
        (b"/plain", b"/plain"),
        (rb"/a\040b", b"/a b"),
        (rb"/tab\011line\012", b"/tab\tline\n"),
        (rb"/back\134040", rb"/back\040"),
        (rb"\043hash", b"#hash"),
        (b"/\xff", b"/\xff"),
    ],
)
def test_escapes_of_the_mount_table_are_undone(field: bytes, plain: bytes) -> None:
    assert procfs.unescaped(field) == plain
    assert _unescaped(field) == plain


def run_with_mounts_of_its_own(script: str, point: Path) -> None:
    """Run Python code in a private mount namespace, with ``point`` as its argument."""
    subprocess.run(
        ["unshare", "--mount", sys.executable, "-c", script, str(point)],
        check=True,
        cwd=REPOSITORY,
    )


@pytest.mark.box
@pytest.mark.slow
def test_a_new_mount_with_an_unusual_name_is_seen(tmp_path: Path) -> None:
    point = tmp_path.resolve() / "a b\\c"
    point.mkdir()
    script = (
        "import os, subprocess, sys\n"
        "from swarmcache.system.files.mount_table import MountTable, find_mount\n"
        "point = sys.argv[1]\n"
        "table = MountTable()\n"
        "before = find_mount(table.current(), os.fsencode(point) + b'/x')\n"
        "subprocess.run(['mount', '-t', 'tmpfs', 'odd source', point], check=True)\n"
        "after = find_mount(table.current(), os.fsencode(point) + b'/x')\n"
        "assert before.point != os.fsencode(point), before\n"
        "assert after.point == os.fsencode(point), after\n"
        "assert (after.fs_type, after.source) == ('tmpfs', 'odd source'), after\n"
    )
    run_with_mounts_of_its_own(script, point)


@pytest.mark.box
@pytest.mark.slow
def test_any_mount_source_gives_a_valid_file_server_name(tmp_path: Path) -> None:
    """Users choose the names of what they mount (FUSE)."""
    script = (
        "import os, subprocess, sys\n"
        "from pathlib import Path\n"
        "from swarmcache.engine.config import load\n"
        "from swarmcache.engine.daemon.sources.examiner import SourceExaminer\n"
        "from swarmcache.engine.wire.control import WantWrite, decode_to_tracker, encode\n"
        "examiner = SourceExaminer(load({}, {}, Path(os.devnull)))\n"
        "for name in (b'M\\xfcller', b'x' * 3000):\n"
        "    subprocess.run(['mount', '-t', 'tmpfs', name, sys.argv[1]], check=True)\n"
        "    file_server = examiner.file_server_of_directory(os.open(sys.argv[1], os.O_RDONLY))\n"
        "    wanted = WantWrite(bytes(16), file_server, 'ann')\n"
        "    assert decode_to_tracker(encode(wanted)) == wanted\n"
    )
    run_with_mounts_of_its_own(script, tmp_path)


@contextmanager
def opened_where_it_is_mounted_over(
    theirs: Path, place: Path, file: Path, address: Path
) -> Iterator[int]:
    """A descriptor of ``file``, opened by a process that alone sees ``theirs`` at ``place``."""
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(bytes(address))
        listener.listen()
        program = [sys.executable, "-c", MOUNTED_FOR_ONE, str(theirs), str(place), str(file)]
        with subprocess.Popen(["unshare", "--mount", *program, str(address)]) as process:
            connection, _ = listener.accept()
            with connection:
                _, (fd,), _, _ = socket.recv_fds(connection, 1, 1)
                try:
                    assert os.pread(fd, 6, 0) == b"theirs"
                    yield fd
                finally:
                    os.close(fd)
    assert process.returncode == 0


@pytest.mark.box
@pytest.mark.slow
def test_a_file_mounted_over_the_path_in_a_private_namespace_is_refused(
    examiner: SourceExaminer, file: Path, tmp_path: Path
) -> None:
    theirs = tmp_path / "theirs"
    theirs.write_bytes(b"theirs")
    with (
        opened_where_it_is_mounted_over(theirs, file, file, tmp_path / "sock") as fd,
        pytest.raises(SourceUnreadable, match="cannot resolve this path"),
    ):
        examiner.examine(fd)


@needs_root
def test_a_replaced_source_is_detected_under_root_squash(
    examiner: SourceExaminer, tmp_path: Path
) -> None:
    """As under root squash."""
    secret = tmp_path.resolve() / "secret"
    secret.mkdir(mode=0o700)
    (secret / "file").write_bytes(b"old")
    with (secret / "file").open("rb") as file:
        version = examiner.examine(file.fileno()).version
        with as_stranger():
            assert Source(file.fileno(), version, None).is_same()

        (secret / "beside").write_bytes(b"new")
        (secret / "beside").rename(secret / "file")

        with as_stranger():
            assert not Source(file.fileno(), version, None).is_same()


@pytest.mark.box
@pytest.mark.slow
def test_only_the_daemons_own_mounts_count_under_root_squash(
    examiner: SourceExaminer, tmp_path: Path
) -> None:
    """As under root squash."""
    secret, theirs = tmp_path.resolve() / "secret", tmp_path / "theirs"
    for directory, content in ((secret, b"secret"), (theirs, b"theirs")):
        directory.mkdir(mode=0o700)
        (directory / "file").write_bytes(content)
        os.utime(directory / "file", (1, 1))
    file = secret / "file"
    true = os.open(file, os.O_RDONLY)
    try:
        with opened_where_it_is_mounted_over(theirs, secret, file, tmp_path / "sock") as false:
            assert os.readlink(f"/proc/self/fd/{false}") == str(file)
            with as_stranger():
                assert examiner.examine(true).version.path == os.fsencode(file)
                with pytest.raises(SourceUnreadable, match="cannot resolve this path"):
                    examiner.examine(false)
    finally:
        os.close(true)


def test_a_file_that_was_moved_away_is_another_version_even_behind_a_link(examiner, file) -> None:
    version = examine(examiner, file).version
    with file.open("rb") as opened:
        moved = file.rename(file.with_name("moved"))
        assert not Source(opened.fileno(), version, None).is_same()

        file.symlink_to(moved)
        assert not Source(opened.fileno(), version, None).is_same()


def test_a_version_is_current_until_its_ctime_changes(examiner, file) -> None:
    version = examine(examiner, file).version
    with file.open("rb") as opened:
        assert Source(opened.fileno(), version, None).is_current()

        while file.stat().st_ctime_ns == version.ctime_ns:
            file.chmod(0o600)
        assert not Source(opened.fileno(), version, None).is_current()


@pytest.mark.parametrize(
    ("number", "error"), [(errno.ESTALE, SourceChanged), (errno.EIO, SourceFailed)]
)
def test_a_stale_handle_is_a_change_and_no_failure(examiner, file, monkeypatch, number, error):
    def fail(_fd: int) -> None:
        raise OSError(number, os.strerror(number))

    version = examine(examiner, file).version
    monkeypatch.setattr("swarmcache.engine.daemon.sources.reader.server_stat", fail)

    with pytest.raises(error):
        Source(-1, version, None).is_current()


@pytest.mark.parametrize(
    ("is_own_mount", "suffix", "daemon_finds", "is_accepted"),
    [
        (True, b"", "denial", True),
        (True, b" (deleted)", "denial", False),
        (False, b"", "denial", False),
        (False, b"", "another", False),
        (False, b"", "the file", True),
    ],
)
def test_a_name_that_the_user_cannot_look_up_needs_the_daemons_mount_or_lookup(
    file, monkeypatch, is_own_mount, suffix, daemon_finds, is_accepted
):
    found = {"denial": None, "another": file.parent.stat(), "the file": file.stat()}
    monkeypatch.setattr(examiner_module, "_look_up", Mock(side_effect=[None, found[daemon_finds]]))
    if not is_own_mount:
        monkeypatch.setattr(examiner_module, "_mount_id", lambda _: -1)
    outcome = nullcontext() if is_accepted else pytest.raises(SourceUnreadable)

    with file.open() as opened, closing(MountTable()) as table, outcome:
        examiner_module.check_name(
            opened.fileno(), bytes(file) + suffix, file.stat(), table.current()
        )


def test_a_name_is_not_looked_up_in_the_daemons_working_directory(file, monkeypatch):
    monkeypatch.chdir(file.parent)

    with file.open() as opened, pytest.raises(SourceUnreadable):
        examiner_module.check_name(opened.fileno(), os.fsencode(file.name), file.stat(), {})


def test_a_file_that_cannot_be_looked_up_must_keep_its_name(examiner, file):
    version = examine(examiner, file).version

    with file.open() as opened, patch("os.stat", side_effect=PermissionError):
        assert Source(opened.fileno(), version, None).is_same()
        file.rename(file.with_name("moved"))
        assert not Source(opened.fileno(), version, None).is_same()
