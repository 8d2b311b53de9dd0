"""What a copy tool tells the watcher of its node before it writes under ``run --mount``.

A *copy tool* is ``cp``, ``mv``, ``ln``, ``rsync`` or ``swarmcache cp``. It sends one ``Call`` as a
line of JSON, and begins when it gets a byte. It keeps the connection until it has finished. All
paths are real, except that their last part may be a symbolic link.
"""

from __future__ import annotations

from enum import StrEnum

from msgspec import Struct


class Manner(StrEnum):
    """How a tool writes a destination that exists."""

    IN_PLACE = "in place"
    REPLACING = "replacing"
    FORCED = "forced"  # in place or, if the file is write-protected, replacing
    WITH_DIRECTORY = "with directory"  # ``mv`` is to replace a directory above it


class Write(Struct, array_like=True):
    """A file or link that a tool is about to copy."""

    source: bytes
    destination: bytes
    manner: Manner


class Call(Struct):
    """One call of a tool.

    * ``writes``: those whose destination is read-only for the job.
    * ``kept``: the paths that the job tries to keep under another name, which a mount refuses.
    * ``hiding``: the other destinations that the job may have seen with another mode, or whose
      group it cannot set.
    * ``taking_groups``: each source whose group the job cannot pass on, with its destination.
    """

    writes: list[Write] = []
    kept: list[bytes] = []
    hiding: list[bytes] = []
    taking_groups: list[tuple[bytes, bytes]] = []
