"""Invariants of a cache directory, for tests with disk faults, power cuts or kills.

They inspect the directory from outside and read the index directly with SQLite.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

from swarmcache.engine.layout.manifest_files import is_pack
from swarmcache.engine.wire.snapshot import decode_segment
from swarmcache.store.cache_directory.cache_dir import CacheDir
from swarmcache.store.records.table import DIRECTORY, read_records

_JOURNAL, _MANIFEST = ".chunks", ".manifest"


def strays(root: Path) -> list[str]:
    """Files below the cache directory that are no replica, partial file or file of a unit."""
    own = root / ".swarmcache"
    with closing(sqlite3.connect(own / "index.sqlite")) as index:
        known = {
            version_id.hex() for (version_id,) in index.execute("SELECT version_id FROM replica")
        }
    objects = {path.name: path for path in (own / "objects").glob("*/*")}
    found = [
        str(path) for name, path in objects.items() if name.removesuffix(_MANIFEST) not in known
    ]
    # An empty scratch file that could not be unlinked; the next start removes it.
    partial = {name for name in os.listdir(own / "partial") if not name.startswith("lease-")}
    for name in partial:
        stem = name.removesuffix(_JOURNAL)
        if not {stem, stem + _JOURNAL} <= partial or name not in (stem, stem + _JOURNAL):
            found.append(str(own / "partial" / name))
    # An unverified copy waits as a partial file, and keeps its links meanwhile.
    linked = [*objects.values(), *(own / "partial").iterdir()]
    inodes = {path.stat().st_ino for path in linked}
    of_units = set(_entries_of_units(root))
    for directory, _, names in os.walk(root):
        if not Path(directory).is_relative_to(own):
            links = {Path(directory) / name for name in names} - of_units
            found += [
                str(link)
                for link in sorted(links)
                if link.lstat().st_ino not in inodes and not _leads_to_its_source(link, root)
            ]
    return found


def _leads_to_its_source(link: Path, root: Path) -> bool:
    """A client leaves such a symbolic link in place of an outdated copy; see ``neighbours.py``."""
    _user, *source = link.relative_to(root).parts
    return link.is_symlink() and link.readlink() == Path("/", *source)


def _entries_of_units(root: Path) -> Iterator[Path]:
    """Their small files and symbolic links, which a snapshot lists instead of the index."""
    for record in read_records(str(root)):
        snapshot = (root / DIRECTORY / record.snapshot_name).read_bytes()
        for offset, size in record.extents:
            for entry in decode_segment(snapshot[offset : offset + size]):
                path = root / (record.user.name + os.fsdecode(record.path_of(entry.name)))
                if entry.packed or path.is_symlink():
                    yield path


def missing(root: Path) -> list[str]:
    """Rows of the index without their files."""
    own = root / ".swarmcache"
    with closing(sqlite3.connect(own / "index.sqlite")) as index:
        known = [
            version_id.hex() for (version_id,) in index.execute("SELECT version_id FROM replica")
        ]
    paths = [own / "objects" / name[:2] / name for name in known]
    return [str(path) for path in paths if not path.exists()]


def _is_pack(path: Path) -> bool:
    return path.name.endswith(_MANIFEST) and is_pack(path.read_bytes())


def taken_bytes(root: Path) -> int:
    """The actual disk space of objects and manifests, plus the final size of partial files.

    Packed manifests count as nothing; see ``manifest_files.PACKED_MAX_BYTES``.
    """
    own = root / ".swarmcache"
    objects = [path.stat() for path in (own / "objects").glob("*/*") if not _is_pack(path)]
    partial = [path.stat() for path in (own / "partial").iterdir()]
    taken = sum(512 * status.st_blocks for status in objects)
    return taken + sum(max(status.st_size, 512 * status.st_blocks) for status in partial)


def assert_sound(cache: CacheDir, root: Path, *, exact: bool = True) -> None:
    """Assert that there are no stray files and that the account is exact to the block.

    Unless ``exact``, stray links are allowed and the account may be too high.
    """
    found = [stray for stray in strays(root) if exact or "/.swarmcache/" in stray]
    assert not found, f"stray files: {found}"
    assert not missing(root), f"in the index, but not there: {missing(root)}"
    account, taken = cache.status().used_bytes, taken_bytes(root)
    right = account == taken or (account > taken and not exact)
    assert right, f"account of {account} bytes, {taken} taken"


def assert_right(cache: CacheDir, version_id: bytes, path: str | None, data: bytes) -> None:
    """Assert that a returned path, and what peers would be served, have the right bytes."""
    if path is not None:
        assert Path(path).read_bytes() == data, f"wrong bytes in {path}"
    source = cache.serving.open_source(version_id)
    if source is None:
        return
    try:
        for chunk in range(source.layout.chunk_count):
            if source.has(chunk):
                offset, length = (
                    source.layout.offset_bytes(chunk),
                    source.layout.length_bytes(chunk),
                )
                piece = data[offset : offset + length]
                assert os.pread(source.fd, length, offset) == piece, f"wrong bytes in chunk {chunk}"
    finally:
        source.close()
