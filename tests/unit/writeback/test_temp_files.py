"""The temporary files of ``cp``: live ones are kept and abandoned ones are removed."""

from __future__ import annotations

import fcntl
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from types import FrameType

import pytest

from swarmcache.system import open_files
from swarmcache.tools.doctor import clean as left_over
from swarmcache.tools.doctor.tree_walk import walk
from swarmcache.values.locations import COPY_PREFIX
from swarmcache.writeback import temp_files
from swarmcache.writeback.temp_files import (
    ABANDONED_AFTER_S,
    first_names,
    machine_tag,
    make_beside,
    remove_left_over,
)
from tests.support.descriptors import has_open
from tests.support.disk_helpers import needs_root
from tests.support.local_daemons import COMMAND

UID = os.geteuid()
OTHER_MACHINE = f"{COPY_PREFIX}{'0' * 12}-{'1' * 16}"


@pytest.fixture
def directory_fd(tmp_path: Path) -> Iterator[int]:
    fd = os.open(tmp_path, os.O_RDONLY | os.O_DIRECTORY)
    yield fd
    os.close(fd)


def removed(directory_fd: int, *, owner_uid: int | None = UID, later_s: float = 0.0) -> list[str]:
    failed: list[OSError] = []
    names, now_s = first_names(directory_fd), time.time() + later_s
    found = list(remove_left_over(directory_fd, names, owner_uid, now_s, failed.append))
    assert failed == []
    return [each.name for each in found]


def test_a_temporary_file_is_private_and_locked_until_closed(directory_fd: int) -> None:
    fd, name = make_beside(directory_fd)

    assert os.fstat(fd).st_mode & 0o777 == 0o600
    assert removed(directory_fd, later_s=2 * ABANDONED_AFTER_S) == []
    os.close(fd)
    assert removed(directory_fd) == [name]
    assert os.listdir(directory_fd) == []


@pytest.mark.parametrize("call", [os.open, fcntl.flock])
def test_a_signal_during_a_slow_system_call_leaves_no_file(
    tmp_path: Path, directory_fd: int, call: object
) -> None:
    """The signal handler runs after the interrupted call has created or locked the file."""
    made: list[str] = []

    def end(_frame: FrameType, event: str, function: object) -> None:
        if event == "c_return" and function is call:
            made.extend(os.listdir(tmp_path))
            raise SystemExit(128 + signal.SIGTERM)

    former = sys.getprofile()
    sys.setprofile(end)
    try:
        with pytest.raises(SystemExit):
            make_beside(directory_fd)
    finally:
        sys.setprofile(former)

    assert len(made) == 1
    assert os.listdir(tmp_path) == []


def test_the_file_of_another_host_is_abandoned_only_after_a_day(
    tmp_path: Path, directory_fd: int
) -> None:
    (tmp_path / OTHER_MACHINE).write_text("a part")

    assert removed(directory_fd) == []
    assert removed(directory_fd, later_s=ABANDONED_AFTER_S + 1) == [OTHER_MACHINE]


def test_an_old_mtime_does_not_make_a_file_abandoned(tmp_path: Path, directory_fd: int) -> None:
    """The copy gets the source's mtime while its writer still has to wait for a slot and sync."""
    (tmp_path / OTHER_MACHINE).write_text("all of it")
    os.utime(tmp_path / OTHER_MACHINE, (0, 0))

    assert removed(directory_fd) == []
    assert removed(directory_fd, later_s=ABANDONED_AFTER_S + 1) == [OTHER_MACHINE]


def test_nothing_else_is_removed(tmp_path: Path, directory_fd: int) -> None:
    ours = f"{COPY_PREFIX}{machine_tag()}-"
    (tmp_path / "a file").touch()
    (tmp_path / f"{ours}too-short").touch()
    (tmp_path / f"{ours}{'2' * 16}").symlink_to("a file")
    (tmp_path / f"{ours}{'3' * 16}").mkdir()
    os.mkfifo(tmp_path / f"{ours}{'4' * 16}")
    (tmp_path / f"{ours}{'5' * 16}").touch()
    before = set(os.listdir(directory_fd))

    assert removed(directory_fd, owner_uid=UID + 1) == []
    assert set(os.listdir(directory_fd)) == before
    assert removed(directory_fd, owner_uid=None) == [f"{ours}{'5' * 16}"]


def test_writers_and_cleaners_can_run_concurrently(directory_fd: int) -> None:
    """A cleaner may remove a file before it is locked. The writer notices and retries."""
    ended = threading.Event()

    def tidy() -> None:
        while not ended.is_set():
            removed(directory_fd)

    threads = [threading.Thread(target=tidy) for _ in range(2)]
    for thread in threads:
        thread.start()
    try:
        for _ in range(200):
            fd, name = make_beside(directory_fd)
            assert os.path.samestat(os.stat(name, dir_fd=directory_fd), os.fstat(fd))
            os.unlink(name, dir_fd=directory_fd)
            os.close(fd)
    finally:
        ended.set()
        for thread in threads:
            thread.join()


@pytest.mark.slow
def test_doctor_does_not_blame_the_directory_for_a_full_stdout(
    tmp_path: Path,
) -> None:
    names = [f"{COPY_PREFIX}{machine_tag()}-{number:016}" for number in range(200)]
    for name in names:
        (tmp_path / name).touch()

    with open("/dev/full", "wb") as full:
        done = subprocess.run(
            [*COMMAND, "doctor", "--clean", tmp_path],
            stdout=full,
            stderr=subprocess.PIPE,
            check=False,
        )

    assert done.returncode == 1
    assert done.stderr == b"swarmcache: cannot write the result: No space left on device\n"


def test_doctor_terminates_in_an_endless_tree(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    name = f"{COPY_PREFIX}{machine_tag()}-{'6' * 16}"
    top = os.open(tmp_path, os.O_RDONLY)
    below = os.dup(top)
    for _ in range(1_100):
        os.mkdir("d", dir_fd=below)
        deeper = os.open("d", os.O_RDONLY, dir_fd=below)
        os.close(below)
        below = deeper
    os.close(below)
    (tmp_path / name).write_text("a part")

    assert left_over.clean([tmp_path]) == 1

    said = capsys.readouterr()
    assert said.out == f"removed: {tmp_path}/{name} (6 B)\n"
    assert "directories are nested more than 256 deep" in said.err
    subprocess.run(["rm", "-r", "d"], cwd=tmp_path, check=True)
    os.close(top)


def test_doctor_recurses_but_follows_no_links(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    name = f"{COPY_PREFIX}{machine_tag()}-{'6' * 16}"
    for directory in ("clean/below", "elsewhere"):
        (tmp_path / directory).mkdir(parents=True)
        (tmp_path / directory / name).write_text("a part")
    (tmp_path / "clean/link").symlink_to("../elsewhere")

    assert left_over.clean([tmp_path / "clean"]) == 0
    assert left_over.clean([tmp_path / "none"]) == 1

    said = capsys.readouterr()
    assert said.out == f"removed: {tmp_path}/clean/below/{name} (6 B)\n"
    assert "none': cannot be scanned: No such file or directory" in said.err
    assert (tmp_path / "elsewhere" / name).exists()


def test_doctor_reports_the_path_of_an_unreadable_directory(tmp_path: Path) -> None:
    for directory in ("a/one", "b/two"):
        (tmp_path / directory).mkdir(parents=True)
    failed: list[OSError] = []
    for path, directories, _, _ in walk(str(tmp_path), failed.append):
        if path.endswith(("/a", "/b")):
            (below,) = directories
            shutil.rmtree(Path(path, below))
            Path(path, below).touch()

    assert {error.filename for error in failed} == {f"{tmp_path}/a/one", f"{tmp_path}/b/two"}


def test_doctor_follows_a_link_named_on_the_command_line(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    name = f"{COPY_PREFIX}{machine_tag()}-{'6' * 16}"
    (tmp_path / "there").mkdir()
    (tmp_path / "there" / name).write_text("a part")
    (tmp_path / "link").symlink_to("there")

    assert left_over.clean([tmp_path / "link"]) == 0

    assert capsys.readouterr().out == f"removed: {tmp_path}/link/{name} (6 B)\n"


@pytest.mark.slow
@pytest.mark.as_root
@pytest.mark.box
def test_doctor_continues_after_a_directory_fails(tmp_path: Path) -> None:
    name = f"{COPY_PREFIX}{machine_tag()}-{'6' * 16}"
    (tmp_path / "below").mkdir()
    for directory in (tmp_path, tmp_path / "below"):
        (directory / name).write_text("a part")
    script = f'mount --bind "$0/{name}" "$0/{name}" && exec "$@" doctor --clean "$0"'

    done = subprocess.run(
        ["unshare", "--mount", "sh", "-c", script, tmp_path, *COMMAND],
        capture_output=True,
        text=True,
        check=False,
    )

    assert done.returncode == 1
    assert done.stdout == f"removed: {tmp_path}/below/{name} (6 B)\n"
    assert f"{name}': cannot be removed" in done.stderr


@pytest.mark.as_root
def test_doctor_reports_abandoned_files_that_it_cannot_remove(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """This happens to root on a file server with root squash."""
    name = f"{COPY_PREFIX}{machine_tag()}-{'6' * 16}"
    (tmp_path / name).touch()
    os.chown(tmp_path / name, 6001, 6001)
    tmp_path.chmod(0o755)
    monkeypatch.chdir(tmp_path)

    os.seteuid(6001)
    try:
        failed = left_over.clean([Path()])
    finally:
        os.seteuid(0)

    said = capsys.readouterr()
    assert (failed, said.out) == (1, "")
    assert said.err == f"swarmcache: './{name}': cannot be removed: Permission denied\n"


def test_a_cleaner_holds_no_lock_while_the_writer_of_an_empty_file_takes_its_own(
    tmp_path, monkeypatch
):
    path = tmp_path / temp_files.new_name()
    with path.open("w") as writer, temp_files.open_directory(bytes(tmp_path)) as directory_fd:
        monkeypatch.setattr(
            time, "sleep", lambda _: fcntl.flock(writer, fcntl.LOCK_EX | fcntl.LOCK_NB)
        )

        notes = temp_files.remove_own_left_over(directory_fd, path.stat())

    assert notes == []
    assert path.exists()


def test_a_copy_spares_the_unlocked_files_of_its_other_threads(tmp_path):
    own, left = (tmp_path / temp_files.new_name() for _ in range(2))
    own.touch()
    left.write_text("left")

    with temp_files.open_directory(bytes(tmp_path)) as directory_fd:
        temp_files.remove_own_left_over(directory_fd, own.stat(), {own.name})

    assert list(tmp_path.iterdir()) == [own]


def files_on(version, monkeypatch):
    monkeypatch.setattr(temp_files, "nfs_options", lambda _: [b"rw", b"vers=" + version])
    return temp_files.NewFiles(0)


def stage(files, path):
    open_files.close(files.create_staged(bytes(path)))


@pytest.mark.parametrize(("version", "expected"), [(b"3", [True] * 2), (b"4.2", [True, False])])
def test_only_the_first_create_on_nfs4_is_exclusive(tmp_path, monkeypatch, version, expected):
    files, real_open, exclusive = files_on(version, monkeypatch), os.open, []

    def noted(path, flags, *arguments, **options):
        exclusive.append(bool(flags & os.O_EXCL))
        return real_open(path, flags, *arguments, **options)

    monkeypatch.setattr(os, "open", noted)
    stage(files, tmp_path / "first")
    stage(files, tmp_path / "second")

    assert exclusive == expected


@pytest.mark.parametrize(
    "change",
    [
        pytest.param(lambda path: path.write_text("content"), id="size"),
        pytest.param(lambda path: path.chmod(0o644), id="mode"),
        pytest.param(lambda path: os.link(path, path.with_name("link")), id="links"),
        pytest.param(lambda path: os.chown(path, 12345, -1), id="owner", marks=needs_root),
    ],
)
def test_an_existing_file_is_not_used(tmp_path, monkeypatch, change):
    files = files_on(b"4.2", monkeypatch)
    stage(files, tmp_path / "first")
    (existing := tmp_path / "second").touch(0o600)
    change(existing)

    with existing.open() as former:
        fd = files.create_staged(bytes(existing))
        is_same = os.path.sameopenfile(fd, former.fileno())
        open_files.close(fd)

    assert not is_same


def test_a_second_name_for_a_staged_file_is_refused(tmp_path, monkeypatch):
    files = files_on(b"4.2", monkeypatch)
    stage(files, tmp_path / "first")
    existing = (tmp_path / "first").rename(tmp_path / "FIRST")

    with pytest.raises(FileExistsError):
        stage(files, existing)

    assert not has_open(existing)


def test_the_inode_of_a_removed_file_may_be_used_again(tmp_path, monkeypatch):
    files = files_on(b"4.2", monkeypatch)
    stage(files, tmp_path / "first")
    os.link(tmp_path / "first", tmp_path / "second")

    files.remove_staged(bytes(tmp_path / "first"))

    stage(files, tmp_path / "second")


def test_files_are_exclusive_once_the_server_has_given_one_another_mode(tmp_path, monkeypatch):
    files, real_open, exclusive = files_on(b"4.2", monkeypatch), os.open, []

    def with_inherited_acl(path, flags, mode, **options):
        exclusive.append(bool(flags & os.O_EXCL))
        return real_open(path, flags, mode if exclusive[-1] else 0o640, **options)

    monkeypatch.setattr(os, "open", with_inherited_acl)
    for name in "abc":
        stage(files, tmp_path / name)

    assert exclusive == [True, False, True, True]
