"""How ``SourceReader`` suits the node and the file system.

BeeGFS and GPFS notice O_DIRECT only at ``open``. A mock stands in for them.
"""

import errno
import os
from contextlib import closing
from pathlib import Path

import pytest

from swarmcache.chunks import ChunkLayout, FileVersion
from swarmcache.engine.config import load
from swarmcache.engine.daemon.credentials import Credentials, is_acting_as
from swarmcache.engine.daemon.sources import reader
from swarmcache.engine.daemon.sources.range_reader import RangeSink, read_range
from swarmcache.engine.wire.relay import bucket_path
from swarmcache.system.files.mount_table import MountEntry
from tests.support.users import ANN

DATA = os.urandom(300_000)
LAYOUT = ChunkLayout(len(DATA), 256 << 10)


class Mock:
    """A file that records which descriptors were opened again, and which are read."""

    def __init__(self, file, monkeypatch):
        self.fd = file.fileno()
        self.second_fds, self.read_fds, self.refused = [], set(), None
        self.on_open = lambda: None
        self._open, self._preadv = os.open, os.preadv
        monkeypatch.setattr(os, "open", self.open)
        monkeypatch.setattr(os, "preadv", self.preadv)

    def open(self, path, flags, *arguments, **options):
        if path != f"/proc/self/fd/{self.fd}":
            return self._open(path, flags, *arguments, **options)
        self.on_open()
        self.flags = flags & ~os.O_CLOEXEC
        if self.refused == "open":
            raise PermissionError(errno.EACCES, "refused")
        self.second_fds.append(self._open(path, flags & ~os.O_DIRECT))
        return self.second_fds[-1]

    def preadv(self, fd, buffers, offset):
        if self.refused == "read" and fd in self.second_fds:
            raise OSError(errno.EINVAL, "refused")
        self.read_fds.add(fd)
        return self._preadv(fd, buffers, offset)

    def read(self, flags=os.O_DIRECT, **options):
        version = FileVersion(b"/beegfs/file", len(DATA), os.fstat(self.fd).st_mtime_ns)
        copy = bytearray(len(DATA))

        def write(offset, piece):
            copy[offset : offset + len(piece)] = piece

        sink = RangeSink(lambda: True, write, lambda _: None)
        read_range(self.fd, version, LAYOUT, 0, 2, sink, direct=True, reopen_flags=flags, **options)
        return copy


@pytest.fixture
def mock(tmp_path, monkeypatch):
    (tmp_path / "file").write_bytes(DATA)
    with open(tmp_path / "file", "rb") as file:
        yield Mock(file, monkeypatch)


@pytest.mark.parametrize("flags", [os.O_RDONLY, os.O_DIRECT])
def test_the_source_is_read_through_a_second_descriptor_which_is_then_closed(mock, flags):
    assert mock.read(flags) == DATA
    assert mock.flags == flags

    (second_fd,) = mock.second_fds
    assert mock.read_fds == {second_fd}
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(second_fd)


@pytest.mark.parametrize("refused", ["open", "read"])
def test_the_descriptor_of_the_client_is_the_fallback(mock, refused):
    mock.refused = refused

    assert mock.read() == DATA
    assert mock.read_fds == {mock.fd}


@pytest.mark.as_root
def test_the_source_is_opened_as_its_client(mock):
    client, as_client = Credentials(ANN, ANN), []
    os.fchown(mock.fd, ANN, ANN)
    mock.on_open = lambda: as_client.append(is_acting_as(client))

    assert mock.read(client=client) == DATA
    assert as_client == [True]
    assert mock.read_fds == set(mock.second_fds)


@pytest.mark.parametrize(
    ("fs_type", "size_bytes", "flags"),
    [
        ("beegfs", 1 << 30, os.O_RDONLY),  # O_DIRECT would break the other readers of the file
        ("gpfs", 1 << 30, os.O_DIRECT),
        ("nfs4", 1 << 30, None),
        ("gpfs", 9, None),
    ],
)
def test_only_large_files_on_those_file_systems_are_opened_again(
    monkeypatch, fs_type, size_bytes, flags
):
    monkeypatch.setattr(reader, "find_mount", lambda *_: MountEntry(b"/", fs_type, "server"))

    with closing(reader.SourceReader(load({}, {}, Path(os.devnull)))) as sources:
        assert sources.reopen_flags(FileVersion(b"/file", size_bytes, 1)) == flags


@pytest.mark.parametrize(("limit_bytes", "is_enough"), [(512 << 20, False), (4 << 30, True)])
def test_a_small_memory_limit_allows_neither_long_pieces_nor_spare_memory(
    monkeypatch, limit_bytes, is_enough
):
    monkeypatch.setattr(reader, "memory_limit_bytes", lambda: limit_bytes)

    with closing(reader.SourceReader(load({}, {}, Path(os.devnull)))) as sources:
        window = sources.window("server", b"version", b"/file")
        window.update(32 << 20, 0.001, 0.001)
        window.note_call(1 << 20, 0.001, now_s=1.0)

        assert (window.piece_bytes > 1 << 20) == sources.spare.take(1) == is_enough


@pytest.mark.parametrize(
    ("fs_type", "setting", "streams_max"),
    [("fuse.rclone", None, 1), ("fuse.rclone", 4, 4), ("fuse.s3fs", None, 32)],
)
def test_rclone_gets_one_stream_by_default(monkeypatch, fs_type, setting, streams_max):
    monkeypatch.setattr(reader, "find_mount", lambda *_: MountEntry(b"/", fs_type, "server"))
    options = {"file_servers.server.streams_max": setting} if setting else {}

    with closing(reader.SourceReader(load(options, {}, Path(os.devnull)))) as sources:
        assert sources.window("server", b"version", b"/file").streams_max == streams_max


@pytest.mark.parametrize(
    ("settings", "client_has_room", "count"),
    [
        ("", True, 16),
        ("", False, 0),
        ("[file_servers.default]\nstreams_max = 32", True, 0),
        ('[file_servers."s3://store"]\nstreams_max = 32', True, 0),
        ('[file_servers."s3://store"]\nstreams_max = 64', True, 0),
        ('[file_servers."s3://store"]\nslots_max = 2', True, 16),
        ("[file_servers.nfs]\nstreams_max = 4", True, 16),
    ],
)
def test_a_bucket_gets_further_requests_unless_its_streams_are_set(
    tmp_path, monkeypatch, settings, client_has_room, count
):
    monkeypatch.setattr(reader, "memory_limit_bytes", lambda: 8 << 30)
    (tmp_path / "config.toml").write_text(settings)
    config = load({}, {}, tmp_path / "config.toml")
    path = bucket_path("store", b"data", b"a")

    with closing(reader.SourceReader(config)) as sources:
        window = sources.window("s3://store", b"id", path, client_has_room)
        of_a_file = sources.window("nfs", b"id", bytes(tmp_path), client_has_room)

    assert (window.further.count, of_a_file.further.count) == (count, 0)
