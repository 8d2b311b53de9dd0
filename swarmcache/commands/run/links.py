"""Gives each input of a job one path that is valid on all its nodes.

Nodes keep their copies in different places, or have none. So each node has a directory of symbolic
links with the same name, in each of ``SWARMS_DIRS`` that it can write. A link first leads to the
original, and is replaced atomically when the copy is complete.

    PLACE/SWARM.paths/DATA  ->  the directory that contains the copy of /nfs/corpus/train
    PLACE/SWARM.paths/DATA/train        is what the job gets

So the path ends in the original's name, and its last part is no link, which ``find``, ``du`` and
``tar`` would not follow. If the copy has another name, the link leads to a directory that has a
second link. An unpacked archive is always such a case, so its path ends in a slash.
"""

from __future__ import annotations

import os
import tempfile

from swarmcache.commands.run.inputs import Input, Kind

SUFFIX = ".paths"


def path_for_job(directory: bytes, each: Input) -> bytes:
    """The path of an input, given a node's directory of links."""
    slash = each.kind is Kind.ARCHIVE or (each.kind is Kind.DATA and each.path.endswith(b"/"))
    return os.path.join(directory, each.name.encode(), _last_part(each)) + b"/" * slash


def point(directory: bytes, each: Input, target: bytes) -> None:
    """Make the path of an input lead to ``target``, without looking at it. Raises OSError."""
    parent, last = os.path.split(target.rstrip(b"/"))
    own = tempfile.mkdtemp(prefix=b".", dir=directory)
    if last != _last_part(each):
        os.symlink(target, os.path.join(own, _last_part(each)))
        parent = own
    os.symlink(parent, own + b".new")
    os.rename(own + b".new", os.path.join(directory, each.name.encode()))


def point_at_originals(directory: bytes, inputs: list[Input]) -> None:
    """Raises OSError."""
    for each in inputs:
        if each.name and each.original is not None:
            point(directory, each, each.original)


def _last_part(each: Input) -> bytes:
    return os.path.basename(os.path.normpath(each.path)) or b"root"
