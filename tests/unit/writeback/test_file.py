"""The destination of ``cp`` has its old content until all of the new one is on the disk."""

import os
import stat
from pathlib import Path

import pytest

from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.errors import CopyFailed
from swarmcache.writeback import content, file
from swarmcache.writeback.copy import copy_files
from swarmcache.writeback.source_changes import GROWN
from tests.support.descriptors import has_open
from tests.support.writeback.files import MTIME_NS, fail

CONTENT = b"3 pieces\0\1\2"  # not text, which would make any file a log


@pytest.fixture(params=["model.pt", "train.log"])
def source(request, tmp_path, monkeypatch):
    monkeypatch.setattr(content, "PIECE_BYTES", 4)
    path = tmp_path / request.param
    path.write_bytes(CONTENT)
    path.chmod(0o640)
    os.utime(path, ns=(0, MTIME_NS))
    return path


@pytest.fixture
def target(tmp_path):
    path = tmp_path / "server/target"
    path.parent.mkdir()
    path.write_bytes(b"old")
    return path


def cp(source, target):
    client = BaseClient(bytes(target.with_name("absent.sock")))
    (outcome,) = copy_files(client, [bytes(source)], bytes(target))
    return outcome


def contents_around(target):
    return [path.read_bytes() for path in target.parent.iterdir()]


def after_last_read(monkeypatch, change):
    """Change the source once all of it has been copied, until that shows in its ctime."""
    preadv = os.preadv

    def read(fd, buffers, offset):
        before_ns = os.fstat(fd).st_ctime_ns
        while offset == len(CONTENT) and os.fstat(fd).st_ctime_ns == before_ns:
            change()
        return preadv(fd, buffers, offset)

    monkeypatch.setattr(os, "preadv", read)


def test_the_finished_file_is_synced_before_its_rename_and_the_directory_after(
    source, target, monkeypatch
):
    target.unlink()
    synced = []
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append((os.fstat(fd), target.exists())))

    assert not cp(source, target).error

    (copy, was_visible), (directory, is_visible) = synced[-2:]
    assert (copy.st_size, copy.st_mtime_ns) == (len(CONTENT), MTIME_NS)
    assert stat.S_IMODE(copy.st_mode) == 0o640
    assert os.path.samestat(directory, target.parent.stat())
    assert (was_visible, is_visible) == (False, True)


FAULTS = {
    "error": fail,
    "wrong start": lambda fd: os.pwrite(fd, b"?", 0),
    "wrong end": lambda fd: os.pwrite(fd, b"?", len(CONTENT) - 1),
    "too long": lambda fd: os.pwrite(fd, b"?", len(CONTENT)),
}


@pytest.mark.parametrize("fault", FAULTS.values(), ids=FAULTS)
def test_a_copy_that_the_server_stores_wrongly_replaces_nothing(source, target, monkeypatch, fault):
    monkeypatch.setattr(os, "fsync", fault)

    assert cp(source, target).error
    assert contents_around(target) == [b"old"]


def test_a_directory_that_cannot_be_synced_gives_a_note(source, target, monkeypatch):
    monkeypatch.setattr(file, "sync_directory", fail)

    assert "could not be synced" in cp(source, target).notes[-1]
    assert contents_around(target) == [CONTENT]


@pytest.mark.parametrize("rewritten", [b"?" + CONTENT[1:], CONTENT[:-1] + b"?"])
def test_a_source_that_is_rewritten_with_its_mtime_fails(source, target, monkeypatch, rewritten):
    def rewrite():
        source.write_bytes(rewritten)
        os.utime(source, ns=(0, MTIME_NS))

    after_last_read(monkeypatch, rewrite)

    assert cp(source, target).error
    assert contents_around(target) == [b"old"]


def test_a_source_whose_rewrite_has_changed_no_byte_yet_fails(source, target, monkeypatch):
    after_last_read(monkeypatch, source.touch)

    assert cp(source, target).error


def test_a_source_that_only_gets_a_new_ctime_is_copied(source, target, monkeypatch):
    after_last_read(monkeypatch, lambda: source.chmod(0o640))

    outcome = cp(source, target)

    assert (outcome.error, outcome.notes) == ("", [])
    assert contents_around(target) == [CONTENT]


def test_only_a_log_may_grow(source, target, monkeypatch):
    after_last_read(monkeypatch, lambda: source.write_bytes(CONTENT + b"more"))

    outcome = cp(source, target)

    is_log = source.suffix == ".log"
    assert contents_around(target) == [CONTENT if is_log else b"old"]
    assert (GROWN in outcome.notes) == is_log


def test_a_source_that_is_longer_than_its_size_fails(target):
    assert cp(Path("/proc/version"), target).error
    assert contents_around(target) == [b"old"]


def test_the_sync_and_each_read_back_go_to_the_server_within_the_slot(source, target, monkeypatch):
    calls = []
    monkeypatch.setattr(file.Run, "wait_for", lambda *_: calls.append("slot"))
    monkeypatch.setattr(os, "utime", lambda *_, **__: calls.clear())  # it follows the last write
    monkeypatch.setattr(os, "fsync", lambda _: calls.append("sync"))
    monkeypatch.setattr(os, "posix_fadvise", lambda *_: calls.append("uncache"))

    assert not cp(source, target).error

    assert calls[:6] == ["slot", "sync", "slot", "uncache", "slot", "uncache"]
    assert not has_open(target)


def test_a_copy_that_is_given_up_just_before_its_rename_replaces_nothing(
    source, target, monkeypatch
):
    def refuse():
        raise CopyFailed("cancelled")

    def cancel(*_, **__):
        monkeypatch.setattr(file, "check_cancelled", refuse)

    monkeypatch.setattr(file.FileCopy, "_settle", cancel)

    assert cp(source, target).error
    assert contents_around(target) == [b"old"]


@pytest.mark.parametrize(
    ("module", "call", "error"),
    [
        (os, "fsync", "late"),
        (os, "rename", "late; the complete copy may still replace the destination"),
        (file, "sync_directory", ""),
    ],
)
def test_a_copy_that_hangs_says_what_becomes_of_the_destination(
    source, target, monkeypatch, module, call, error
):
    copy, outcomes = file.FileCopy.copy, []

    def copy_with_timeout(self):
        monkeypatch.setattr(module, call, lambda *_, **__: outcomes.append(self.abandoned("late")))
        copy(self)

    monkeypatch.setattr(file.FileCopy, "copy", copy_with_timeout)
    cp(source, target)

    assert outcomes[0].error == error


def test_a_new_ctime_does_not_excuse_data_beyond_the_size(source, target, monkeypatch):
    pread = os.pread
    monkeypatch.setattr(os, "pread", lambda *arguments: pread(*arguments) or b"?")
    after_last_read(monkeypatch, lambda: source.chmod(0o640))

    assert "changed" in cp(source, target).error
