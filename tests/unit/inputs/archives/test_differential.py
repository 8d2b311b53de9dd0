"""Random trees, packed by the real tools, unpack to what the reference tool makes of them.

``ARCHIVE_SEEDS=FIRST:END`` runs those seeds instead of one for each dialect.
"""

import os
import random
import shutil
import subprocess
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from tests.support.inputs.unpacked_trees import describe, unpack

pytestmark = pytest.mark.slow

SECOND_NS = 10**9
GNU_TAR = "tar --ignore-zeros --delay-directory-restore -xf ../archive"
BSDTAR = "bsdtar -xf ../archive"
UNZIP = "unzip -q -^ ../archive"
SEVEN_ZIP = "7z x -snl ../archive"
TOOLS = {"tar", "bsdtar", "zip", "unzip", "7z", "gzip", "bzip2", "xz", "zstd"}
COMPRESSORS = ["gzip -1", "gzip -9", "bzip2", "xz -1", "xz -0 --block-size=20000", "zstd"]


@dataclass(frozen=True)
class Dialect:
    """``pack`` runs in the tree and writes ../archive. The rest is what the format can hold."""

    pack: str
    reference: str = GNU_TAR
    name_max_bytes: int = 900
    target_max_bytes: int = 900
    raw_names: bool = True  # any bytes, not only UTF-8
    any_time: bool = False  # before 1970 and after 2242
    links: bool = True
    holes: bool = False


def gnu_tar(options, **abilities):
    return Dialect(f"tar {options} -cf ../archive .", **abilities)


def bsdtar(options, **abilities):
    return Dialect(f"bsdtar {options} -cf ../archive .", BSDTAR, **abilities)


def zip_tool(command, reference=UNZIP, **abilities):
    return Dialect(f"{command} && mv ../a.zip ../archive", reference, raw_names=False, **abilities)


def seven_zip(options):
    return zip_tool(f"7z a -tzip -mx1 {options} ../a.zip .", SEVEN_ZIP, links=False)


SHORT = {"name_max_bytes": 90, "target_max_bytes": 90}
WIDE = {"any_time": True, "holes": True}
DIALECTS = {
    "gnu": gnu_tar("--format=gnu -S", **WIDE),
    "oldgnu": gnu_tar("--format=oldgnu -S -b1", holes=True),
    "v7": gnu_tar("--format=v7", **SHORT),
    "ustar": gnu_tar("--format=ustar", name_max_bytes=150, target_max_bytes=90),
    "pax": gnu_tar("--format=pax -S", **WIDE),
    "pax-sparse-0.0": gnu_tar("--format=pax -S --sparse-version=0.0", **WIDE),
    "pax-sparse-0.1": gnu_tar("--format=pax -S --sparse-version=0.1", **WIDE),
    "pax-label": gnu_tar("--format=pax -V label --pax-option=comment=text"),
    "gnu-label": gnu_tar("--format=gnu -V label"),
    "incremental": gnu_tar("-G -S", holes=True),
    "listed-incremental": gnu_tar("-g ../snapshot"),
    "pax-incremental": gnu_tar("--format=pax -g ../snapshot"),
    "joined": Dialect("(tar -cf - ./a; tar --format=pax --exclude=./a -cf - .) >../archive"),
    "appended": Dialect("tar -cf ../archive ./a && tar -rf ../archive ."),
    "bsdtar": bsdtar("", raw_names=False, holes=True),
    "bsdtar-pax": bsdtar("--format=pax", raw_names=False, holes=True),
    "bsdtar-gnu": bsdtar("--format=gnutar"),
    "bsdtar-ustar": bsdtar("--format=ustar", name_max_bytes=150, target_max_bytes=90),
    "bsdtar-v7": bsdtar("--format=v7", **SHORT),
    "7z-tar": Dialect(
        "7z a -ttar ../a.tar . && mv ../a.tar ../archive", raw_names=False, links=False
    ),
    "zip": zip_tool("zip -qry ../a.zip ."),
    "zip-stored": zip_tool("zip -qry0 ../a.zip ."),
    "zip-bzip2": zip_tool("zip -qry -Z bzip2 ../a.zip ."),
    "zip64": zip_tool("zip -qry -fz ../a.zip ."),
    "zip-dos-times": zip_tool("zip -qryX ../a.zip ."),
    "zip-piped": zip_tool("zip -qry - . | cat >../a.zip", links=False),
    "zip-comment": zip_tool("echo comment | zip -qryz ../a.zip ."),
    "zip-after-program": zip_tool(
        "zip -qry ../b.zip . && (echo '#!/bin/sh'; cat ../b.zip) >../a.zip",
        UNZIP + " || [ $? = 1 ]",
    ),
    "bsdtar-zip": zip_tool("bsdtar --format=zip -cf ../a.zip .", BSDTAR),
    "bsdtar-zip64": zip_tool("bsdtar --format=zip --options=zip64 -cf ../a.zip .", BSDTAR),
    "7z-deflate": seven_zip("-mm=Deflate"),
    "7z-deflate64": seven_zip("-mm=Deflate64"),
    "7z-bzip2": seven_zip("-mm=BZip2"),
    "7z-lzma": seven_zip("-mm=LZMA"),
    "7z-lzma-without-end": seven_zip("-mm=LZMA:eos=off"),
    "7z-xz": seven_zip("-mm=XZ"),
}
FIRST, END = map(int, os.environ.get("ARCHIVE_SEEDS", f"0:{len(DIALECTS)}").split(":"))
CASES = [(seed, list(DIALECTS)[seed % len(DIALECTS)]) for seed in range(FIRST, END)]


def random_name(rng, dialect):
    letters = [*"abcXYZ019 ._-+=[]*'\"", "é", "猫", "🐈"]
    if dialect.raw_names:
        letters += ["\n", "\\", "\udcff", "\udc80"]
    name = "n" + "".join(rng.choices(letters, k=rng.choice([1, 3, 8, 20, 60])))
    return name.encode(errors="surrogateescape")


def write_file(rng, path, dialect):
    with open(path, "xb") as file:
        if dialect.holes and rng.random() < 0.3:
            for _ in range(rng.choice([0, 1, 3, 4, 5, 25, 26, 70])):
                file.seek(rng.choice([0, 8192, 100_000, 1 << 30]), os.SEEK_CUR)
                file.write(rng.randbytes(rng.choice([1, 512, 5000])))
            file.truncate(file.tell() + rng.choice([0, 1, 1 << 20]))
        else:
            size_bytes = rng.choice(
                [0, 1, 511, 512, 513, rng.randrange(9000), rng.randrange(300_000)]
            )
            unit = rng.choice([bytes(700), b"text\n", rng.randbytes(300), rng.randbytes(50_000)])
            file.write((unit * (size_bytes // len(unit) + 1))[:size_bytes])
    os.chmod(path, rng.choice([0o644, 0o600, 0o444, 0o755, 0o700]))


def write_tree(rng, top, dialect):
    directories, files, others = [b"a"], [], []
    os.makedirs(top + b"/a")
    for _ in range(rng.randrange(5, 30)):
        parent = rng.choice([b"", directories[-1], *directories])
        base = random_name(rng, dialect)
        name, choice = os.path.join(parent, base), rng.random()
        path = os.path.join(top, name)
        too_long = len(name) > dialect.name_max_bytes or len(base) > dialect.target_max_bytes
        if too_long or os.path.lexists(path):
            continue
        if choice < 0.25:
            os.mkdir(path)
            directories.append(name)
        elif choice < 0.4 and dialect.links:
            target = os.path.relpath(rng.choice([b"missing", *files, *directories]), parent or b".")
            if len(target) <= dialect.target_max_bytes:
                os.symlink(target, path)
                others.append(name)
        elif choice < 0.5 and files:
            if max(len(first := rng.choice(files)), len(name)) <= dialect.target_max_bytes - 2:
                os.link(os.path.join(top, first), path)
        else:
            write_file(rng, path, dialect)
            files.append(name)
    for name in directories + files + others:
        time_s = rng.randrange(400_000_000, 2_000_000_000)
        if dialect.any_time:
            time_s = rng.choice([time_s, time_s, 0, -time_s, 9_000_000_000])
        time_ns = time_s * SECOND_NS + rng.choice([0, rng.randrange(SECOND_NS)])
        os.utime(os.path.join(top, name), ns=(time_ns, time_ns), follow_symlinks=False)


def run(command, directory):
    for tool in TOOLS.intersection(command.replace("(", " ").split()):
        if shutil.which(tool) is None:
            assert os.environ.get("CI") != "true", f"not installed: {tool}"
            pytest.skip(f"not installed: {tool}")
    environment = os.environ | {"LC_ALL": "C.UTF-8"}
    done = subprocess.run(
        command, shell=True, cwd=directory, env=environment, capture_output=True, check=False
    )
    assert done.returncode == 0, done.stderr


def compress(rng, directory):
    """As one stream, or as two with padding after them."""
    compressor, cut = rng.choice(COMPRESSORS), rng.randrange(1, 2000)
    whole = f"{compressor} <archive"
    parts = f"head -c {cut} archive | {compressor}; tail -c +{cut + 1} archive | {compressor}"
    if compressor == "zstd":
        whole = f"cat archive | zstd --long={rng.randrange(20, 32)}"
    command = rng.choice([whole, parts, f"{parts}; head -c {4 * cut} /dev/zero"])
    run(f"({command}) >compressed && mv compressed archive", directory)


def comparable(entries, dialect):
    """unzip gives a link the time of its creation."""
    timeless = "l" if dialect.reference.startswith(UNZIP) else ""
    return {
        name: replace(each, disk_bytes=0, mtime_ns=0 if each.kind == timeless else each.mtime_ns)
        for name, each in entries.items()
    }


@pytest.mark.parametrize(("seed", "dialect_name"), CASES)
def test_the_tree_is_that_of_the_reference_tool(tmp_path: Path, seed, dialect_name):
    rng, dialect = random.Random(seed), DIALECTS[dialect_name]
    write_tree(rng, bytes(tmp_path / "source"), dialect)
    run(dialect.pack, tmp_path / "source")
    (tmp_path / "reference").mkdir()
    run(dialect.reference, tmp_path / "reference")
    if "zip" not in dialect.pack and rng.random() < 0.6:
        compress(rng, tmp_path)

    unpack(tmp_path / "archive", tmp_path / "unpacked")

    ours, theirs = describe(tmp_path / "unpacked"), describe(tmp_path / "reference")
    assert ours.keys() == describe(tmp_path / "source").keys()
    assert comparable(ours, dialect) == comparable(theirs, dialect)
    if dialect.holes:
        assert [name for name in ours if ours[name].disk_bytes > theirs[name].disk_bytes] == []
    shutil.rmtree(tmp_path)  # or a long run fills the disk
