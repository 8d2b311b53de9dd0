"""Small archives that ask for much memory or time."""

import bz2
import gzip
import lzma
import random
import subprocess
import sys
import tarfile
import tracemalloc
import zlib

import inflate64
import pytest

from swarmcache.errors import ArchiveRefused
from swarmcache.inputs.archives import streams, tar_reader, unpack
from swarmcache.inputs.archives.compression import zstd
from tests.support.inputs.archive_samples import (
    END,
    header,
    link,
    long_window,
    member,
    pax,
    raw_zip,
    sparse,
)
from tests.support.inputs.unpacked_trees import unpack_bytes

MIB = 1 << 20
ZEROS = zstd.compress(bytes(MIB))
DIRECTORY = header("d", tarfile.DIRTYPE)


def bomb(start, repeated=ZEROS):
    return zstd.compress(start) + repeated * 1000


def xz_with_window(data, log):
    """Changes the declared window, which would take the compressor ten times as much memory."""
    stream = lzma.compress(data, preset=0)
    block = stream[12:16] + bytes([2 * (log - 12)]) + stream[17:20]
    return stream[:12] + block + zlib.crc32(block).to_bytes(4, "little") + stream[24:]


def zstd_with_long_window(data):
    compressor = zstd.ZstdCompressor(1)
    return long_window(compressor.compress(data) + compressor.flush())


def deflate64(data):
    deflater = inflate64.Deflater()
    return deflater.deflate(data) + deflater.flush()


BOMBS = {
    "zeros after the end": (lambda: bomb(member("f")), "more than 2.0 MiB"),
    "repeated directory": (lambda: gzip.compress(DIRECTORY * 600), "more than 2.0 MiB"),
    "huge label": (lambda: bomb(header("l", b"V", 1 << 40)), "more than 2.0 MiB"),
    "long name": (lambda: bomb(header("x", b"L", 400 * MIB)), "name of more than"),
    "pax header": (lambda: bomb(header("x", b"x", 400 * MIB)), "pax header or a name of more"),
    "long path": (lambda: pax("path=" + "a/" * 9000) + member("f") + END, r"'\.\.\. is too long"),
    "bzip2 in a zip": (lambda: raw_zip(12, bz2.compress(bytes(8 * MIB)), 1), "not have the size"),
    "Deflate in a zip": (lambda: raw_zip(8, gzip.compress(bytes(8 * MIB))[10:], 1), "the size"),
    "declared size": (lambda: raw_zip(8, b"", 3 * MIB), "more than 2.0 MiB"),
}


def peak_bytes(function):
    tracemalloc.start()
    try:
        function()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("case", BOMBS)
def test_a_bomb_is_refused_in_little_memory(tmp_path, case):
    make, cause = BOMBS[case]
    data = make()

    def refuse():
        with pytest.raises(ArchiveRefused, match=cause):
            unpack_bytes(tmp_path, data, limit_bytes=2 * MIB)

    assert peak_bytes(refuse) < 4 * MIB


def test_a_match_beyond_the_allowed_window_is_not_called_corrupt(tmp_path, monkeypatch):
    monkeypatch.setattr(streams, "WINDOW_MIN_BYTES", MIB)
    content = random.Random(0).randbytes(MIB + 1000) * 2
    options = {zstd.CompressionParameter.window_log: 22}
    options |= {zstd.CompressionParameter.enable_long_distance_matching: 1}
    compressor = zstd.ZstdCompressor(options=options)
    data = long_window(compressor.compress(member("f", content)) + compressor.flush())
    assert len(data) < 1.1 * MIB

    assert (unpack_bytes(tmp_path, data, limit_bytes=32 * MIB) / "f").read_bytes() == content
    with pytest.raises(ArchiveRefused, match="window takes"):
        unpack_bytes(tmp_path / "top", data, limit_bytes=8 * MIB)


def test_a_sparse_map_has_a_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(tar_reader, "EXTENTS_MAX", 100)

    with pytest.raises(ArchiveRefused, match="more than 100 extents"):
        unpack_bytes(tmp_path, sparse("s", 0, [0, 0] * 101, b"") + END)


@pytest.mark.parametrize("compress", [zstd_with_long_window, lambda data: xz_with_window(data, 31)])
def test_a_long_window_is_refused_once_it_is_filled_beyond_its_share(
    tmp_path, monkeypatch, compress
):
    monkeypatch.setattr(streams, "WINDOW_MIN_BYTES", MIB)
    data = compress(member("f", bytes(3 * MIB)) + END)

    top = unpack_bytes(tmp_path, data, limit_bytes=32 * MIB)

    assert (top / "f").stat().st_size == 3 * MIB
    with pytest.raises(ArchiveRefused, match=r"window takes 2.0 GiB.*--extract-limit"):
        unpack_bytes(top, data, limit_bytes=16 * MIB)


CAPPED = """
import resource, sys
from swarmcache.errors import ArchiveRefused
from tests.support.inputs.unpacked_trees import unpack
used_bytes = int(open("/proc/self/statm").read().split()[0]) * resource.getpagesize()
resource.setrlimit(resource.RLIMIT_AS, (used_bytes + (50 << 20),) * 2)
for archive in sys.argv[1:]:
    try:
        print(unpack(archive, f"{archive}.d", 1 << 40).files)
    except ArchiveRefused as refusal:
        print(refusal.remedy)
"""


@pytest.mark.slow
def test_a_window_that_the_process_may_not_have_is_named_as_the_cause(tmp_path, pytestconfig):
    (tmp_path / "zst").write_bytes(zstd_with_long_window(member("f") + END))
    (tmp_path / "full").write_bytes(zstd_with_long_window(member("f") + bytes(33 * MIB)))
    (tmp_path / "xz").write_bytes(xz_with_window(member("f") + END, 30))

    command = [sys.executable, "-c", CAPPED, *(tmp_path / name for name in ("zst", "full", "xz"))]
    lines = subprocess.check_output(command, cwd=pytestconfig.rootpath, text=True).splitlines()

    memory = "raise the job's memory limit"
    assert lines == ["1", memory, memory]


def many_members(count):
    names = [f"{number:0200}" for number in range(count)]
    return b"".join(
        pax(f"{name}=value", kind=tarfile.XGLTYPE)
        + header(name, tarfile.DIRTYPE)
        + link(f"{name}/l", name)
        for name in names
    )


def deflate64_member(count):
    data = b"".join(b"%d" % zlib.crc32(b"%d" % number) for number in range(50 * count))
    return raw_zip(9, deflate64(data), len(data), zlib.crc32(data))


def long_index(count):
    data = raw_zip(0, b"", 0, entries=2 * count)
    gap = bytes(60 * count)  # or the members would overlap
    return data[:31] + gap + data[31:-6] + (31 + len(gap)).to_bytes(4, "little") + bytes(2)


@pytest.mark.slow
@pytest.mark.parametrize("make", [lambda n: many_members(n) + END, deflate64_member, long_index])
def test_memory_does_not_grow_with_the_archive(tmp_path, monkeypatch, make):
    monkeypatch.setattr(unpack, "KNOWN_DIRECTORIES_MAX", 10)
    monkeypatch.setattr(unpack, "PENDING_IN_MEMORY_BYTES", 1000)
    monkeypatch.setattr(streams, "PIECE_BYTES", 4096)
    monkeypatch.setattr("swarmcache.inputs.archives.zip_reader.COMMENT_MAX_BYTES", 0)

    def peak_with(count):
        (directory := tmp_path / str(count)).mkdir()
        data = make(count)
        return peak_bytes(lambda: unpack_bytes(directory, data))

    assert peak_with(100) + 30_000 > peak_with(500)


class Stop(Exception):
    pass


IDLE = {
    "zeros": lambda: bomb(member("f")),
    "empty frames": lambda: bomb(member("f"), zstd.compress(b"")),
    "top directories": lambda: header(".", tarfile.DIRTYPE) * 1000 + END,
    "index": lambda: raw_zip(0, b"", 0, entries=1000),
}


@pytest.mark.parametrize("case", IDLE)
def test_work_that_writes_nothing_can_be_stopped(tmp_path, case):
    steps = iter(range(200))

    def on_step():
        if next(steps, None) is None:
            raise Stop

    with pytest.raises(Stop):
        unpack_bytes(tmp_path, IDLE[case](), on_step=on_step)
