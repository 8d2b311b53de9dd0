"""The phases of a download, and the table of all transitions between them.

The diagram in ``docs/internals/torrents.md`` is drawn from this table.

Invariant: a download changes its phase only by a step that the table lists for that phase.
"""

from __future__ import annotations

from enum import Enum, auto


class Phase(Enum):
    """How far a download has come."""

    BLOCKED = auto()  # it waits for the pending I/O of an earlier attempt, if there is any
    RESERVING = auto()  # the disk allocates space
    RECOVERING = auto()  # the disk hashes the chunks that an earlier attempt left
    TRANSFERRING = auto()  # chunks come from peers and from the file server
    PUBLISHING = auto()  # the disk puts the complete file in place
    CACHED = auto()  # it has ended with a replica
    ABANDONED = auto()  # it has ended without one


class Step(Enum):
    """What ends a phase. The value is its label in the diagram."""

    UNBLOCKED = "no earlier I/O of the file is pending"
    REPLICA_ADDED = "a cp on this node has cached the file"
    SPACE_RESERVED = "the space is reserved"
    CHUNKS_RECOVERED = "the chunks of an earlier attempt are checked"
    COMPLETED = "all chunks are verified and written"
    PUBLISHED = "the file is in place"
    CHUNK_SIZE_CHANGED = "the torrent uses another chunk size"
    GIVEN_UP = "it has failed, or is no longer wanted"


AT_ANY_TIME = {Step.CHUNK_SIZE_CHANGED: Phase.BLOCKED, Step.GIVEN_UP: Phase.ABANDONED}

TRANSITIONS: dict[Phase, dict[Step, Phase]] = {
    Phase.BLOCKED: {
        Step.UNBLOCKED: Phase.RESERVING,
        Step.REPLICA_ADDED: Phase.CACHED,
        **AT_ANY_TIME,
    },
    Phase.RESERVING: {Step.SPACE_RESERVED: Phase.RECOVERING, **AT_ANY_TIME},
    Phase.RECOVERING: {Step.CHUNKS_RECOVERED: Phase.TRANSFERRING, **AT_ANY_TIME},
    Phase.TRANSFERRING: {Step.COMPLETED: Phase.PUBLISHING, **AT_ANY_TIME},
    Phase.PUBLISHING: {Step.PUBLISHED: Phase.CACHED, **AT_ANY_TIME},
    Phase.CACHED: {},
    Phase.ABANDONED: {},
}


def phase_after(phase: Phase, step: Step) -> Phase:
    """The phase to which a step leads. A step that the table lacks is a bug."""
    assert step in TRANSITIONS[phase], f"a download that is {phase.name} cannot take {step.name}"
    return TRANSITIONS[phase][step]
