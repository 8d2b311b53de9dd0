"""Decides how each entry of a snapshot gets into a copy that jobs may be using.

Invariant: no step removes a name that the snapshot lists. Whatever is there is replaced by a
rename. Where the final state is not at hand yet, a link to the original takes the place meanwhile.
"""

from __future__ import annotations

from enum import Enum

from swarmcache.engine.wire.snapshot import Entry, Kind


class Found(Enum):
    """What is at the path of an entry."""

    NOTHING = 0
    DIRECTORY = 1
    REPLICA = 2  # a hard link to one
    WRITABLE = 3  # a file that a job has added, or may write
    OTHER = 4


class Route(Enum):
    """Where an entry comes from."""

    PACK = "it is written from its segment's pack"
    REPLICA = "the client gets it as a single file"
    SNAPSHOT = "the entry itself describes it: a directory or a link"


class Clearing(Enum):
    """What must take the place of the present thing before the entry can."""

    NONE = "nothing: a rename replaces it"
    LINK = "a link to the original"
    SKELETON = "a directory whose files are links to the originals"


def route_of(entry: Entry, found: Found) -> Route:
    """Choose where an entry comes from, given what is at its path in the copy.

    A small file that the user got singly stays a replica, with its pins and holds. One that is
    outdated and has neither counts as ``Found.OTHER``.
    """
    if entry.kind is not Kind.FILE:
        return Route.SNAPSHOT
    single = found is Found.REPLICA and not entry.source
    return Route.REPLICA if single or entry.large else Route.PACK


def clearing_for(entry: Entry, found: Found) -> Clearing:
    """Choose the placeholder, if any, that must replace ``found`` before the entry can.

    A rename cannot put a file in the place of a directory, or the reverse. A request for a single
    file never replaces a writable one, and unpacking keeps one that is meant to be writable.
    """
    if found is Found.NOTHING:
        return Clearing.NONE
    if entry.kind is Kind.DIRECTORY:
        return Clearing.NONE if found is Found.DIRECTORY else Clearing.SKELETON
    in_the_way = found is Found.DIRECTORY or (found is Found.WRITABLE and entry.kind is Kind.FILE)
    return Clearing.LINK if in_the_way else Clearing.NONE
