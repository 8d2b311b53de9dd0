"""A view's ledger: the list of what the daemon has put into it (``values/views.py``).

It tells those entries from the job's. Each request adds one file to the view's top directory,
and a later file overrides the earlier ones. An entry that no file lists counts as the job's.

A request writes its file under ``PENDING_NAME`` before its new directories appear. If the daemon
dies then, those may or may not be there, so only the search for a killed job's files reads that
file.
"""

from __future__ import annotations

import os
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import lru_cache
from itertools import groupby

import msgspec

from swarmcache.directories.logic.views import Given
from swarmcache.system.confined import open_within, status_within
from swarmcache.values.batches import batches
from swarmcache.values.paths import is_below

GIVEN_PREFIX = b".swarmcache-given-"
PENDING_NAME = GIVEN_PREFIX + b"draft"
# The user can put any file there, and the daemon reads them. This is about ten million entries.
_READ_MAX_BYTES = 1 << 30
_OPEN = os.O_RDONLY | os.O_CLOEXEC | os.O_NOCTTY | os.O_NONBLOCK
_PAGE_ENTRIES = 256

# By the path that an entry stands for. None: the daemon has removed it.
Ledger = dict[bytes, Given | None]
Changes = Mapping[bytes, tuple[int, int, int, int] | None]
encode_given = msgspec.msgpack.encode
_decode = msgspec.msgpack.Decoder(Ledger).decode
_decode_page = lru_cache(maxsize=16)(_decode)


class PagedLedger:
    """A view's ledger in the daemon's memory, so that a request decodes only the paths it needs.

    The entries are sorted by path, and kept in encoded pages. Methods raise OSError.
    """

    def __init__(self) -> None:
        self._firsts, self._pages = [b""], [encode_given({})]
        self._number = 0  # of the last file
        self._stamp: tuple[int, int] | None = None  # of that file, if the pages are complete

    def open(self, view_fd: int) -> None:
        """Begin a request. The files are read again unless the last one is still as it was."""
        if self._stamp is None or self._stamp != _stamp_of(self._number, view_fd):
            self._firsts, self._pages, self._stamp = [b""], [encode_given({})], None
            self._number = max(_numbers(view_fd), default=0)
            self._update(read_given(view_fd))
            self._stamp = _stamp_of(self._number, view_fd)

    def get(self, path: bytes) -> Given | None:
        return _decode_page(self._pages[self._index_of(path)]).get(path)

    def below(self, top: bytes) -> list[bytes]:
        """The given paths below a directory, sorted."""
        pages = self._pages[self._index_of(top + b"/") : bisect_left(self._firsts, top + b"0")]
        return [path for page in pages for path in _decode_page(page) if is_below(path, top)]

    @property
    def next_name(self) -> bytes:
        return _name_of(self._number + 1)

    def note_written(self, changes: Changes, view_fd: int) -> None:
        """Add the file at ``next_name``. The first stays unread, since most views get no other."""
        if self._stamp is not None:
            self._number, self._stamp = self._number + 1, None
            self._update(changes)
            self._stamp = _stamp_of(self._number, view_fd)

    def _index_of(self, path: bytes) -> int:
        return bisect_right(self._firsts, path) - 1

    def _update(self, changes: Changes) -> None:
        by_page = [(index, list(some)) for index, some in groupby(sorted(changes), self._index_of)]
        for index, paths in reversed(by_page):
            entries = {**_decode(self._pages[index]), **{path: changes[path] for path in paths}}
            runs = list(batches(sorted(filter(entries.get, entries)), _PAGE_ENTRIES)) or [[]]
            self._firsts[index + 1 : index + 1] = [run[0] for run in runs[1:]]
            self._pages[index : index + 1] = [
                encode_given({path: entries[path] for path in run}) for run in runs
            ]


def _name_of(number: int) -> bytes:
    return b"%s%d" % (GIVEN_PREFIX, number)


def _stamp_of(number: int, view_fd: int) -> tuple[int, int] | None:
    with suppress(OSError):
        status = status_within(_name_of(number), view_fd)
        return status.st_ino, status.st_ctime_ns
    return None


def read_given(view_fd: int, *, with_pending: bool = False) -> Ledger:
    """The entries of all readable files of a view. Raises OSError."""
    ledger: Ledger = {}
    left_bytes = _READ_MAX_BYTES
    names = list(map(_name_of, sorted(_numbers(view_fd))))
    for name in [*names, PENDING_NAME] if with_pending else names:
        with (
            suppress(OSError, msgspec.DecodeError),
            open(open_within(name, _OPEN, view_fd), "rb") as file,
        ):
            size_bytes = os.fstat(file.fileno()).st_size
            if 0 < size_bytes <= left_bytes:
                left_bytes -= size_bytes
                ledger |= _decode(file.read(size_bytes))
    return ledger


def _numbers(view_fd: int) -> Iterable[int]:
    names = (os.fsencode(name) for name in os.listdir(view_fd))
    endings = (name[len(GIVEN_PREFIX) :] for name in names if name.startswith(GIVEN_PREFIX))
    return map(int, filter(bytes.isdigit, endings))
