"""``cp`` writes to no file that was there before, also where it avoids ``O_EXCL``."""

import os

import pytest

from swarmcache.system import open_files
from swarmcache.writeback import new_files
from tests.support.descriptors import has_open
from tests.support.disk_helpers import needs_root


def files_on(version, monkeypatch):
    monkeypatch.setattr(new_files, "nfs_options", lambda _: [b"rw", b"vers=" + version])
    return new_files.NewFiles(0)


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
