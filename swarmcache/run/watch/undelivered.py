"""Saves the results that a copy tool will fail to deliver. Its script may remove them next."""

from __future__ import annotations

import filecmp
import os
from collections.abc import Callable, Sequence
from contextlib import suppress

from swarmcache.client.calls.threads import side_by_side
from swarmcache.core.run.deliveries import Refusal
from swarmcache.protocol.deliveries import Write
from swarmcache.protocol.run import Undelivered
from swarmcache.run.reports import send
from swarmcache.run.workspace.added_files import BY_PATH, AddedFile

Save = Callable[[list[AddedFile]], None]


def save_results(refused: Sequence[tuple[Write, Refusal]], inside: bytes, save: Save) -> None:
    """Save the sources that are results, and fail the job if there is one.

    ``inside``: the root directory that the job sees.
    """
    are_results = side_by_side(lambda each: _is_result(each[0], inside), refused)

    files = []
    for (write, refusal), is_result in zip(refused, are_results, strict=True):
        if is_result:
            name = write.destination
            files.append(AddedFile(write.source, "--mount", refusal, name, BY_PATH + name))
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
