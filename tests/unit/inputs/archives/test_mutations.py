"""A damaged archive gives the right tree or a refusal of one line.

``ARCHIVE_MUTATIONS`` is the number of mutations of each sample in each test.
"""

import bz2
import gzip
import lzma
import os
import random
import shutil
import tarfile
import zipfile

import pytest

from swarmcache.errors import ArchiveRefused
from swarmcache.inputs.archives.compression import zstd
from swarmcache.inputs.archives.tar_reader import is_header
from tests.support.inputs.archive_samples import END, header, link, member, pax, sparse, zipped
from tests.support.inputs.unpacked_trees import describe, unpack_bytes

pytestmark = pytest.mark.slow

COUNT = int(os.environ.get("ARCHIVE_MUTATIONS", "25"))
FILES = {b"dir/": b"", b"dir/one": b"first " * 50, b"two": b"second", b"empty": b""}
HEADERS = header("d", tarfile.DIRTYPE) + member("d/e") + link("l", "d/e") + member("f") + END
TAR = (
    pax("path=d/" + "long" * 30, "mtime=1.5")
    + member("x", b"first " * 100)
    + sparse("s", 10_000, [10, 2, 9000, 1], b"xyz")
    + link("h", "s", tarfile.LNKTYPE)
    + link("d/" + "link" * 30, "../" + "target" * 20)
    + HEADERS
)
# Each byte of these is covered by a checksum, or stored twice, or means nothing for the content.
CHECKED = {
    "tar headers": HEADERS,
    "gzip": gzip.compress(TAR, mtime=0),
    "bzip2": bz2.compress(TAR, 1),
    "xz": lzma.compress(TAR, preset=0),
    "zstd": zstd.compress(TAR, options={zstd.CompressionParameter.checksum_flag: 1}),
    "stored zip": zipped(FILES, zipfile.ZIP_STORED, system=0),
    "Deflate zip": zipped(FILES, system=0),
    "bzip2 zip": zipped(FILES, zipfile.ZIP_BZIP2, system=0),
    "LZMA zip": zipped(FILES, zipfile.ZIP_LZMA, system=0),
}


def mutated(rng, data):
    at, length = rng.randrange(len(data)), rng.choice([1, 1, 2, 4, 30])
    return rng.choice(
        [
            data[:at],
            data[:at] + bytes([data[at] ^ 1 << rng.randrange(8)]) + data[at + 1 :],
            data[:at] + rng.randbytes(length) + data[at + length :],
            data[:at] + rng.choice([b"\0", b"\xff"]) * length + data[at + length :],
            data[:at] + rng.randbytes(length) + data[at:],
            data[:at] + data[at + length :],
            data + rng.randbytes(length),
        ]
    )


def outcome(directory, data):
    """The names and contents, or None after a refusal.

    An empty file equals a directory, because no checksum covers the attributes in a zip file.
    """
    shutil.rmtree(directory / "top", ignore_errors=True)
    try:
        entries = describe(unpack_bytes(directory, data))
    except ArchiveRefused as refusal:
        assert str(refusal).isprintable() and len(str(refusal)) < 2000
        return None
    finally:
        assert sorted(os.listdir(directory)) == ["archive", "top"]
    return {name: (each.size_bytes, each.content or {}) for name, each in entries.items()}


@pytest.mark.parametrize("sample", CHECKED)
def test_damage_never_gives_another_tree(tmp_path, sample):
    rng, right = random.Random(sample), outcome(tmp_path, CHECKED[sample])
    assert right

    for _ in range(COUNT):
        data = mutated(rng, CHECKED[sample])
        assert outcome(tmp_path, data) in (right, None), data


def test_any_field_of_a_tar_header_is_used_or_refused(tmp_path):
    """The checksums are corrected, so that the values reach the reader."""
    rng, refusals = random.Random(0), 0
    starts = [at for at in range(0, len(TAR), 512) if is_header(TAR[at : at + 512])]
    used = [at for at, byte in enumerate(TAR) if byte]
    values = [b"\0", b"\x80", b"\xff", b"-", b"7" * 11, b"9", b"/", b"../", b"\n", b"=", b" "]
    values += [bytes([each]) for each in b"01257DKLSVgx"]

    for _ in range(5 * COUNT):
        data = bytearray(TAR)
        for _ in range(rng.randrange(1, 4)):
            at = rng.choice([rng.choice(used), rng.choice(starts) + rng.choice([124, 136, 156])])
            value = rng.choice(values)
            data[at : at + len(value)] = value
        for at in starts:
            data[at + 148 : at + 156] = b" " * 8
            data[at + 148 : at + 155] = b"%06o\0" % sum(data[at : at + 512])
        refusals += outcome(tmp_path, bytes(data)) is None

    assert 0 < refusals < 5 * COUNT
