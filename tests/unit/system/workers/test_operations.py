"""The operations on a batch of files, without a worker."""

import errno
import math
import os

import pytest

from swarmcache.system.workers import operations
from tests.support.directories.snapshots import entry_of


@pytest.mark.parametrize(
    ("slice_s", "until_s", "count"),
    [(60, 99, 0), (60, 100, 0), (60, 103, 3), (2, 103, 2), (60, math.inf, 10)],
)
def test_no_item_begins_after_the_slice_or_the_deadline(monkeypatch, slice_s, until_s, count):
    begun = []
    monkeypatch.setattr(operations, "now_s", lambda: 100 + len(begun))  # each item takes a second

    results, error_number = operations.perform(map(begun.append, range(10)), slice_s, until_s)

    assert (len(begun), len(results), error_number) == (count, count, 0)


@pytest.mark.parametrize(("raised", "reported"), [(errno.ESTALE, errno.ESTALE), (None, errno.EIO)])
def test_a_failure_comes_with_the_earlier_results(raised, reported):
    def operation():
        yield "first"
        raise OSError(raised, "failed")

    assert operations.perform(operation(), math.inf, math.inf) == (["first"], reported)


@pytest.fixture
def source(tmp_path):
    (tmp_path / "source").write_bytes(b"content")
    return tmp_path / "source"


def read(source, nfs4_device=None):
    """The content of a source, or None if it counts as changed."""
    entry = entry_of(source)
    buffer, files = memoryview(bytearray(entry.size_bytes)), [(bytes(source), 0, entry.fingerprint)]
    (result,) = operations.read_sources(-1, buffer, files, nfs4_device)
    return None if result == operations.CHANGED else bytes(buffer)


def test_short_reads_are_continued(source, monkeypatch):
    readv = os.readv
    monkeypatch.setattr(os, "readv", lambda fd, buffers: readv(fd, [buffers[0][:2]]))

    assert read(source) == b"content"


def test_a_source_that_ends_before_its_cached_size_has_changed(source, monkeypatch):
    monkeypatch.setattr(os, "readv", lambda *_: 0)

    assert read(source) is None


@pytest.mark.parametrize("nfs4_device", [None, 0], ids=["no NFS 4", "beside NFS 4"])
def test_a_write_during_the_read_is_noticed(source, monkeypatch, nfs4_device):
    readv = os.readv

    def read_after_write(*arguments):
        source.write_bytes(b"other content")
        return readv(*arguments)

    monkeypatch.setattr(os, "readv", read_after_write)

    assert read(source, nfs4_device) is None
