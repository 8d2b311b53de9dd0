"""The files around an input: the neighbours of a file, and the members of a prefix.

Programs look for an index, a header or a library beside the file that they are given. So the copy's
directory gets a link to each other entry of the original's. The daemon replaces such a link when
that entry is requested.
"""

from __future__ import annotations

import os
import re
import stat
import time
from collections import deque
from collections.abc import Collection
from contextlib import suppress
from itertools import islice

from swarmcache.base.copies import is_alike, user_directory_of, was_written
from swarmcache.base.locations import LINK_MTIME_NS
from swarmcache.client.connection.local_socket import Connections
from swarmcache.client.files.link_names import replace_link
from swarmcache.client.files.siblings import Siblings
from swarmcache.commands.run.workspace.added_files import shared_start

# Each node lists the directory, which takes an NFS call for about every 200 names.
LISTED_MAX = 20_000
LINKS_MAX = 1000
_UPDATE_MAX_S = 30.0
# Looked up one by one in a directory that is too large to list.
_USUAL_SUFFIXES = (
    b".amb .ann .bai .bwt .crai .csi .dict .fai .gzi .idx .pac .sa .tbi .bim .fam"
    b" .aux.xml .cpg .dbf .hdr .jgw .json .msk .ovr .pgw .prj .shx .tfw .wld"
).split()
# SQLite refuses links to these, and follows a link to the database to find its own.
_OF_DATABASE = re.compile(rb"-(wal|journal|shm)$")


def members_of(prefix: bytes) -> list[bytes]:
    """The files ``PREFIX.*`` and ``PREFIX_*``."""
    directory, name = os.path.split(prefix)
    starts = (name + b".", name + b"_")
    with suppress(OSError), os.scandir(directory) as entries:
        return sorted(e.path for e in entries if e.name.startswith(starts) and e.is_file())
    return []


def journal_of(path: bytes) -> bytes:
    """The file with the changes that an SQLite database lacks so far, if there is one."""
    journals = (os.path.realpath(path) + suffix for suffix in (b"-wal", b"-journal"))
    return next((each for each in journals if os.path.isfile(each) and os.path.getsize(each)), b"")


def link_neighbours(
    connections: Connections, copy: bytes, source: bytes, current: Collection[bytes]
) -> bool:
    """Complete the directory of a copy, and return whether the limits allowed that.

    ``current``: the copies that the job has just got. Raises OSError.
    """
    if any(copy.startswith(each + b"/") for each in current):
        return True
    name, left = os.path.basename(source), LINKS_MAX
    # A neighbour that is a directory may be in the cache with only some of its files.
    pending = deque([(os.path.dirname(copy), os.path.dirname(source))])
    while pending and left > 0:
        ours, theirs = pending.popleft()
        names = _closest_first(theirs, name)
        outdated = False
        # What an earlier job has left here may be gone from the source.
        for each in dict.fromkeys([*names[:left], *_names(ours, left)]):
            path, original = os.path.join(ours, each), os.path.join(theirs, each)
            if path in current or ((stem := _OF_DATABASE.sub(b"", each)) != each and stem in names):
                continue
            if not os.path.islink(path) and os.path.isdir(path):
                pending.append((path, original))
            else:
                outdated |= not _link(path, original, listed=each in names)
        if outdated:
            printed, requested = os.path.join(ours, name), os.path.join(theirs, name)
            end_s = time.monotonic() + _UPDATE_MAX_S
            siblings = Siblings(printed, requested, user_directory_of(ours), end_s)
            siblings.remove_outdated(connections, replaced=True)
        left -= len(names)
    return left >= 0 and not pending


def _names(directory: bytes, count_max: int) -> list[bytes]:
    with os.scandir(directory) as entries:
        return [entry.name for entry in islice(entries, count_max)]


def _closest_first(directory: bytes, name: bytes) -> list[bytes]:
    """The names in a directory, by the length of the start that they share with ``name``."""
    names: list[bytes] = []
    with suppress(FileNotFoundError, NotADirectoryError, PermissionError):
        names = _names(directory, LISTED_MAX)
    if len(names) in (0, LISTED_MAX):
        stems = {name, os.path.splitext(name)[0]}
        guesses = (stem + suffix for stem in stems for suffix in _USUAL_SUFFIXES)
        names += [each for each in guesses if os.path.lexists(os.path.join(directory, each))]
    return sorted({*names}, key=lambda each: (-shared_start(each, name), each))


def _link(path: bytes, original: bytes, *, listed: bool) -> bool:
    """Make ``path`` stand for its original. False if it is an outdated copy."""
    try:
        ours = os.lstat(path)
    except FileNotFoundError:
        with suppress(FileExistsError):  # another job was first
            os.symlink(original, path)
            os.utime(path, ns=(LINK_MTIME_NS, LINK_MTIME_NS), follow_symlinks=False)
        return True
    if stat.S_ISLNK(ours.st_mode) and (os.readlink(path) == original or not os.path.exists(path)):
        with suppress(PermissionError, FileNotFoundError):  # the daemon's; just removed
            if not (listed or os.path.lexists(original)):
                if ours.st_mtime_ns == LINK_MTIME_NS:
                    os.unlink(path)
            elif os.readlink(path) != original:  # an alias whose copy was evicted
                replace_link(path, original)
        return True
    try:
        theirs = os.stat(original)
    except OSError:
        return was_written(ours)
    if not was_written(ours):
        return is_alike(os.stat(path), theirs)
    if ours.st_mtime_ns < theirs.st_mtime_ns:  # an earlier job's result, which the source replaces
        replace_link(path, original)
    return True
