"""Builds archives that the installed tools do not make."""

import io
import struct
import tarfile
import zipfile
import zlib

MTIME_S = 1_600_000_000
END = bytes(1024)


def header(name, kind=tarfile.REGTYPE, size_bytes=0, target="", dialect=tarfile.GNU_FORMAT):
    info = tarfile.TarInfo(name)
    info.type, info.size, info.linkname, info.mtime = kind, size_bytes, target, MTIME_S
    return info.tobuf(dialect)


def padded(data):
    return data + bytes(-len(data) % 512)


def member(name, content=b"", kind=tarfile.REGTYPE):
    return header(name, kind, len(content)) + padded(content)


def link(name, target, kind=tarfile.SYMTYPE):
    return header(name, kind, target=target)


def pax(*records, kind=tarfile.XHDTYPE):
    lines = [f" {each}\n".encode() for each in records]
    return member("pax", b"".join(b"%08d%s" % (len(each) + 8, each) for each in lines), kind)


def sparse(name, size_bytes, extents, data):
    """In the format 1.0, with the ``size`` record that tar adds from 8 GiB of data on."""
    body = padded(b"".join(b"%d\n" % each for each in [len(extents) // 2, *extents])) + data
    keys = ("major=1", "minor=0", f"name={name}", f"realsize={size_bytes}")
    records = [f"GNU.sparse.{each}" for each in keys]
    return pax(*records, f"size={len(body)}") + header("GNUSparseFile.0/x") + padded(body)


def zipped(files, method=zipfile.ZIP_DEFLATED, system=3, extra=b"", attributes=0):
    """``files`` has the names as stored, without the flag for UTF-8."""
    stand_ins = {name: chr(ord("Q") + n) * len(name) for n, name in enumerate(files)}
    with zipfile.ZipFile(buffer := io.BytesIO(), "w") as archive:
        for name, content in files.items():
            info = zipfile.ZipInfo(name.decode() if name.isascii() else stand_ins[name])
            info.create_system, info.extra, info.external_attr = system, extra, attributes
            archive.writestr(info, content, method)
    data = buffer.getvalue()
    for name, stand_in in stand_ins.items():
        if not name.isascii():
            data = data.replace(stand_in.encode(), name)
    return data


def raw_zip(method, compressed, size_bytes, crc=0, flags=0, entries=1):
    """A member "f" with any data and sizes, which the index may list several times."""
    common = struct.pack("<HHHIIIIHH", 20, flags, method, 0, crc, len(compressed), size_bytes, 1, 0)
    local = b"PK\3\4" + common + b"f" + compressed
    index = (b"PK\1\2\x14\3" + common + bytes(14) + b"f") * entries
    counts = [entries & 0xFFFF] * 2
    return local + index + struct.pack("<4s4xHHII2x", b"PK\5\6", *counts, len(index), len(local))


def zip_field(tag, data):
    return struct.pack("<HH", tag, len(data)) + data


def unicode_field(stored, name):
    return zip_field(0x7075, struct.pack("<BI", 1, zlib.crc32(stored)) + name.encode())


def long_window(frame):
    """A Zstandard frame that declares 2 GiB, as from ``zstd --long=31`` in a pipe."""
    assert not frame[4] & 0x20
    return frame[:5] + bytes([31 - 10 << 3]) + frame[6:]
