"""Dialects that the tools of the differential test do not write, and the causes of refusals."""

import bz2
import gzip
import lzma
import os
import struct
import tarfile
import zipfile
import zlib

import inflate64
import pytest

from swarmcache.errors import ArchiveRefused
from swarmcache.inputs.archives import unpack
from swarmcache.inputs.archives.compression import zstd
from tests.support.inputs.archive_samples import (
    END,
    MTIME_S,
    header,
    link,
    long_window,
    member,
    pax,
    raw_zip,
    sparse,
    unicode_field,
    zip_field,
    zipped,
)
from tests.support.inputs.unpacked_trees import describe, unpack_bytes

A, B = member("a", b"one"), member("b", b"two")
ONE, BOTH = {"a": b"one"}, {"a": b"one", "b": b"two"}
ZIP = zipped({b"a": b"one"})
SPLIT = b"PK\7\x08"
CAT, GBK_CAT = "猫咪.txt", "猫咪.txt".encode("gbk")
TEXT = b"some words\n" * 30_000


def streamed_zstd(data):
    compressor = zstd.ZstdCompressor()
    return compressor.compress(data) + compressor.flush()


def deflate64_zip(data):
    deflater = inflate64.Deflater()
    return raw_zip(9, deflater.deflate(data) + deflater.flush(), len(data), zlib.crc32(data))


def with_checksum(block, total=sum):
    return block[:148] + b"%06o\0 " % total(block[:148] + b" " * 8 + block[156:]) + block[156:]


def signed_sum(data):
    return sum(struct.unpack("512b", data))


def v7(data):
    return with_checksum(data[:257] + bytes(255)) + data[512:]


UNPACKED = {
    "empty tar": (bytes(10240), {}),
    "empty zip": (zipped({}), {}),
    "joined": (A + END + B + END, BOTH),
    "joined with different compression": (gzip.compress(A + END) + lzma.compress(B + END), BOTH),
    "half an end marker": (A + bytes(512), ONE),
    "no end marker in a stream": (gzip.compress(A), ONE),
    "line end after a tar": (A + END + b"\r\n", ONE),
    "line end after a stream": (gzip.compress(A + END) + b"\r\n", ONE),
    "text after a stream": (bz2.compress(A + END) + b"<p>A web page</p>\n" * 20, ONE),
    "padding between streams": (lzma.compress(A) + bytes(1024) + lzma.compress(B) + bytes(8), BOTH),
    "skippable frame": (b"\x5e\x2a\x4d\x18\2\0\0\0ab" + zstd.compress(A + END), ONE),
    "long window": (long_window(streamed_zstd(A + END)), ONE),
    "label before a zip": (v7(header("l", b"V")) + member("z", ZIP) + END, {"z": ZIP}),
    "V7 with a zip": (v7(member("z", ZIP)) + END, {"z": ZIP}),
    "name like a magic number": (v7(member("BZh9", b"one")) + END, {"BZh9": b"one"}),
    "signed checksum": (with_checksum(header("é"), signed_sum) + END, {"é": b""}),
    "size in a pax header": (pax("size=3") + header("a") + A[512:] + B + END, BOTH),
    "sparse with a size record": (
        sparse("s", 9, [1, 2, 5, 1], b"xyz") + A + END,
        {"s": b"\0xy\0\0z\0\0\0", **ONE},
    ),
    "file replaces a link": (link("a", "/nonexistent") + A + END, ONE),
    "hard link to itself": (A + link("a", "a", tarfile.LNKTYPE) + END, ONE),
    "root entry": (zipped({b"/": b"", b"a": b"one"}), ONE),
    "backslashes": (zipped({b"d\\": b"", b"d\\a": b"one"}, system=0), {"d/a": b"one"}),
    "backslash on Unix": (zipped({b"d\\a": b"one"}), {"d\\a": b"one"}),
    "directory by attribute": (zipped({b"d": b""}, system=0, attributes=0x10), {}),
    "Unicode field": (
        zipped({GBK_CAT: b""}, system=0, extra=unicode_field(GBK_CAT, CAT)),
        {CAT: b""},
    ),
    "outdated Unicode field": (zipped({b"a": b"one"}, extra=unicode_field(b"old", CAT)), ONE),
    "UTF-8 without the flag": (zipped({CAT.encode(): b""}, system=0), {CAT: b""}),
    "code page 437": (zipped({b"gr\x81n": b""}, system=0), {"grün": b""}),
    "bytes from Unix": (zipped({b"gr\xfcn": b""}), {"gr\udcfcn": b""}),
    "Deflate64": (deflate64_zip(TEXT), {"f": TEXT}),
    "Zstandard in a zip": (
        raw_zip(93, zstd.compress(TEXT), len(TEXT), zlib.crc32(TEXT)),
        {"f": TEXT},
    ),
    "padding after a zip": (ZIP + bytes(5000), ONE),
}


@pytest.mark.parametrize("case", UNPACKED)
def test_a_sound_archive_is_unpacked(tmp_path, case):
    data, files = UNPACKED[case]

    top = unpack_bytes(tmp_path, data)

    found = {str(p.relative_to(top)): p.read_bytes() for p in top.rglob("*") if p.is_file()}
    assert found == files


def test_sizes_and_offsets_are_taken_from_zip64_fields(tmp_path, monkeypatch):
    monkeypatch.setattr(zipfile, "ZIP64_LIMIT", 1)
    data = zipped({b"a": b"one", b"b": TEXT})
    assert data.count(b"\xff" * 4) >= 5

    assert (unpack_bytes(tmp_path, data) / "b").read_bytes() == TEXT


NTFS_TIME = struct.pack("<4xHHQ16x", 1, 24, (MTIME_S + 11_644_473_600) * 10**7 + 5)
TIMES = {
    "extended": (zipped({b"a": b""}, extra=zip_field(0x5455, struct.pack("<Bi", 1, MTIME_S))), 0),
    "macOS": (zipped({b"a": b""}, extra=zip_field(0x5855, struct.pack("<ii", 1, MTIME_S))), 0),
    "NTFS": (zipped({b"a": b""}, system=0, extra=zip_field(0xA, NTFS_TIME)), 500),
    "global pax header": (pax(f"mtime={MTIME_S}.000000007", kind=tarfile.XGLTYPE) + B + A + END, 7),
}


@pytest.mark.parametrize("case", TIMES)
def test_a_time_in_utc_is_preferred(tmp_path, case):
    data, fraction_ns = TIMES[case]

    assert (unpack_bytes(tmp_path, data) / "a").stat().st_mtime_ns == MTIME_S * 10**9 + fraction_ns


def test_a_sparse_file_counts_by_its_data(tmp_path):
    data = sparse("s", 1 << 36, [1 << 35, 1], b"x") + END

    entry = describe(unpack_bytes(tmp_path, data, limit_bytes=4096))[b"s"]

    assert (entry.size_bytes, list(entry.content)) == (1 << 36, [1 << 35])


HARD = tarfile.LNKTYPE
STORED_ZIP = zipped({b"inner.zip": ZIP, b"z": bytes(100)}, zipfile.ZIP_STORED)
REFUSED = {
    "zeroed header": (A + bytes(512) + B[512:] + END, "data follows the zero block at byte 1024"),
    "zeroed header of an empty file": (A + bytes(512) + B + END, "data follows the zero block"),
    "data after the end": (A + END + b"x" * 512, "data follows the zero block"),
    "zeros before a tar": (END + A + END, "neither a tar"),
    "compressed volume": (gzip.compress(bytes(4096) + b"data" * 500), "neither a tar"),
    "no end marker": (A, "no end marker"),
    "nothing after a pax header": (gzip.compress(A + pax("path=b")), "a member is missing"),
    "cut second stream": (gzip.compress(A + END) + b"\x1f", "truncated"),
    "corrupt second stream": (
        gzip.compress(A + END) + gzip.compress(B)[1:],
        "unknown data follows",
    ),
    "later volume": (member("a", b"rest", b"M") + END, "multi-volume"),
    "unknown type": (member("a", b"", b"Q") + END, "unsupported tar type 'Q'"),
    "bad pax record": (member("pax", b"99 path=a\n", tarfile.XHDTYPE) + A + END, "invalid field"),
    "short sparse data": (sparse("s", 9, [0, 4], b"xyz") + END, "sparse map of 's'"),
    "extent beyond the end": (sparse("s", 2, [0, 3], b"xyz") + END, "sparse map of 's'"),
    "overlapping extents": (sparse("s", 9, [0, 2, 1, 1], b"xyz") + END, "sparse map of 's'"),
    "zero byte in a name": (pax("path=a\0b") + A + END, "zero byte"),
    "link without a target": (link("l", "") + END, "invalid target"),
    "directory on a link": (link("l", ".") + header("l", tarfile.DIRTYPE) + END, "not a directory"),
    "hard link through a link": (link("l", "..") + link("h", "l/archive", HARD) + END, "below 'l'"),
    "file below a hard link to a link": (
        link("l", "..") + link("h", "l", HARD) + member("h/x") + END,
        "below 'h'",
    ),
    "parent by backslashes": (zipped({b"..\\x": b""}, system=0), "leads outside"),
    "parent by a field": (zipped({b"a": b""}, extra=unicode_field(b"a", "../x")), "leads outside"),
    "file named /": (zipped({b"/": b"data"}), "both a directory and a file"),
    "joined zips": (ZIP + zipped({b"b": b"two"}), "covers only a part"),
    "cut after an inner zip": (
        STORED_ZIP[: STORED_ZIP.index(b"PK\5\6") + 22],
        "covers only a part",
    ),
    "zip and half a zip": (ZIP + ZIP[:40], "further members"),
    "zip without its beginning": (ZIP[10:], "data is missing"),
    "split zip": (ZIP[:-18] + b"\1" + ZIP[-17:], "split zip"),
    "overlapping members": (raw_zip(0, b"", 0, entries=3), "overlap"),
    "encrypted": (raw_zip(0, b"", 0, flags=1), "'f' is encrypted"),
    "PPMd": (raw_zip(98, b"", 0), "unsupported compression method PPMd"),
    "wrong CRC": (raw_zip(0, b"x", 1), "'f' has a wrong CRC"),
    "zip at the end of an ar file": (b"!<arch>\n" + ZIP, "the ar format is unsupported"),
    "zip at the end of unknown data": (b"other data" + ZIP, "begins with data of another kind"),
    "first volume of a zip": (ZIP[:40], "^the zip file has no index, so it is truncated or the f"),
    "first volume of zip -s": (SPLIT + ZIP[:40], "^it is the first volume of a split zip"),
    "first volume with a zip in it": (SPLIT + ZIP[:40] + ZIP + b"more", "^it is the first volume"),
    "first volume that ends with a zip": (SPLIT + ZIP[:40] + ZIP, "^it is the first volume"),
    "compressed twice": (gzip.compress(gzip.compress(A + END)), "compressed twice"),
    "one compressed file": (gzip.compress(b"text"), "its content is no tar file"),
    "7z": (b"7z\xbc\xaf\x27\x1c" + bytes(600), "the 7z format is unsupported"),
}


@pytest.mark.parametrize("case", REFUSED)
def test_a_refusal_names_the_cause(tmp_path, case):
    data, cause = REFUSED[case]

    with pytest.raises(ArchiveRefused, match=cause):
        unpack_bytes(tmp_path, data)

    assert sorted(os.listdir(tmp_path)) == ["archive", "top"]


def test_directories_that_left_the_memory_are_still_checked_and_get_their_times(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(unpack, "KNOWN_DIRECTORIES_MAX", 2)
    monkeypatch.setattr(unpack, "PENDING_IN_MEMORY_BYTES", 10)
    names = ["a", "a/b", "c", "c/d"]
    data = b"".join(header(name, tarfile.DIRTYPE) for name in [".", *names])
    data += b"".join(member(f"{name}/f") for name in names)

    top = unpack_bytes(tmp_path, data + END)

    assert {each.stat().st_mtime for each in [top, *top.rglob("*")]} == {MTIME_S}
    assert len(describe(top)) == 8
    with pytest.raises(ArchiveRefused, match="below 'a/l'"):
        unpack_bytes(top, link("a/l", "../..") + data + member("a/l/x") + END)
