"""Entries and names for a snapshot."""

import itertools
import os

from swarmcache.engine.wire.snapshot import Entry, Kind, Snapshot, encode_snapshot


def entry_of(path):
    status = path.lstat()
    marks = (status.st_size, status.st_mtime_ns, status.st_ctime_ns, status.st_ino)
    return Entry(os.fsencode(path.name), Kind.FILE, *marks)


def segments_of(names):
    """The names in each segment of a directory that has only these small files."""
    entries = [Entry(name.encode(), Kind.FILE) for name in sorted(names)]
    segments = Snapshot(encode_snapshot(entries)).segments
    return [[entry.name.decode() for entry in segment.entries()] for segment in segments]


def some_names(boundaries, between):
    """Sorted names, of which ``boundaries`` end a segment, with ``between`` others before each."""
    segments = segments_of(f"{number:06}" for number in range(1000 * boundaries + 3000))
    runs = (
        each for each in segments if len(each) > between and len(segments_of([each[-1], "z"])) == 2
    )
    return [run[-between - 1 :] for run in itertools.islice(runs, boundaries)]
