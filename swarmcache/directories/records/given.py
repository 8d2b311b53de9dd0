"""The record of what the daemon has put into a view (``values/views.py``).

It tells those entries from the job's. Each request adds one file to the view's top directory,
and a later file overrides the earlier ones. An entry that no file lists counts as the job's.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from contextlib import suppress

import msgspec

from swarmcache.directories.logic.views import Given
from swarmcache.system.confined import open_within

GIVEN_PREFIX = b".swarmcache-given-"
# The user can put any file there, and the daemon reads them. This is about ten million entries.
_READ_MAX_BYTES = 1 << 30
_OPEN = os.O_RDONLY | os.O_CLOEXEC | os.O_NOCTTY | os.O_NONBLOCK

# By the path that an entry stands for. None: the daemon has removed it.
Ledger = dict[bytes, Given | None]
_decode = msgspec.msgpack.Decoder(Ledger).decode


def encode_given(entries: Mapping[bytes, tuple[int, int, int, int] | None]) -> bytes:
    return msgspec.msgpack.encode(entries)


def next_name(view_fd: int) -> bytes:
    """The name for a view's next file. Raises OSError."""
    return b"%s%d" % (GIVEN_PREFIX, max(_numbers(view_fd), default=0) + 1)


def read_given(view_fd: int) -> Ledger:
    """The entries of all readable files of a view. Raises OSError."""
    ledger: Ledger = {}
    left_bytes = _READ_MAX_BYTES
    for number in sorted(_numbers(view_fd)):
        with suppress(OSError, msgspec.DecodeError):
            name = b"%s%d" % (GIVEN_PREFIX, number)
            with open(open_within(name, _OPEN, view_fd), "rb") as file:
                size_bytes = os.fstat(file.fileno()).st_size
                if 0 < size_bytes <= left_bytes:
                    left_bytes -= size_bytes
                    ledger |= _decode(file.read(size_bytes))
    return ledger


def _numbers(view_fd: int) -> Iterable[int]:
    names = (os.fsencode(name) for name in os.listdir(view_fd))
    endings = (name[len(GIVEN_PREFIX) :] for name in names if name.startswith(GIVEN_PREFIX))
    return map(int, filter(bytes.isdigit, endings))
