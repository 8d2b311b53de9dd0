"""Saves the results that a copy tool will fail to deliver. Its script may remove them next."""

from __future__ import annotations

import filecmp
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import compress
from typing import NamedTuple

from swarmcache.engine.client.calls.threads import side_by_side
from swarmcache.engine.wire.deliveries import Write
from swarmcache.run.logic.deliveries import Refusal
from swarmcache.run.logic.protocol import Undelivered
from swarmcache.run.reports import send
from swarmcache.run.workspace.added_files import BY_PATH, AddedFile

Save = Callable[[list[AddedFile]], None]


class Refused(NamedTuple):
    """A write that cannot be delivered. ``saved_as``: its path among the saved files."""

    write: Write
    cause: Refusal
    saved_as: bytes


class SavedNames:
    """Names the saved files. A result replaces an earlier one only if its source has the same name.

    Results with other names may be meant for a directory that the job has failed to create.
    """

    def __init__(self) -> None:
        self._first_sources: dict[bytes, bytes] = {}  # by destination

    def of(self, write: Write) -> bytes:
        name = os.path.basename(write.source)
        is_like_first = self._first_sources.setdefault(write.destination, name) == name
        return BY_PATH + write.destination + (b"" if is_like_first else b"~" + name)


def save_results(refused: Sequence[Refused], inside: bytes, save: Save) -> None:
    """Save the sources that are results, and fail the job if there is one.

    ``inside``: the root directory that the job sees.
    """
    are_results = side_by_side(lambda each: _is_result(each.write, inside), refused)
    files = [
        AddedFile(write.source, "--mount", cause, write.destination, saved_as)
        for write, cause, saved_as in compress(refused, are_results)
    ]
    if files:
        send(Undelivered())
        save(files)


def _is_result(write: Write, inside: bytes) -> bool:
    """Whether a source differs both from what the job sees at its destination and from what is
    there. An input that the job has merely carried to its scratch space and back is no result.
    """
    source = inside + write.source
    if not (os.path.islink(source) or os.path.isfile(source)):  # a pipe cannot be read twice
        return False
    return not any(_is_same(source, top + write.destination) for top in (inside, b""))


def _is_same(source: bytes, destination: bytes) -> bool:
    with suppress(OSError):
        if os.path.islink(source):
            return os.readlink(source) == os.readlink(destination)
        return filecmp.cmp(source, destination, shallow=False)
    return False
