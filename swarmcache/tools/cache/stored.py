"""The interface that a cached file and a cached directory offer to ``handler.py``."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Sequence
from typing import Protocol

from swarmcache.engine.logic.pin_owners import OWNER_MIN, OWNER_NAME
from swarmcache.engine.wire.local import CachedFile, Outcome
from swarmcache.values.path_expansion import user_name

FETCHED = "it is being fetched, and was left alone"
POSTPONED = "a running job has it mounted: it is removed when that job ends, or now with --force"
GONE = "not cached any more"

Outcomes = AsyncIterator[list[Outcome]]  # one for each file, in pages


class Stored(Protocol):
    """A file, a directory, a part of one, or an extraction. Methods raise LocalError."""

    @property
    def sources(self) -> Sequence[bytes]:
        """The real paths that a user must be able to read to get it."""

    def is_being_fetched(self) -> bool:
        """Whether it is being fetched right now."""

    def is_held(self) -> bool:
        """Whether a hold protects it from eviction."""

    def unpinned_bytes(self) -> int:
        """What a pin would add to the size of all that is pinned. Blocks."""

    def pin(self, uid: int) -> bool:
        """Pin it for a user. Returns False if it is no longer cached. Blocks."""

    def unpin(self, uid: int | None) -> None:
        """Remove one user's pin, or (None) all pins. Blocks."""

    def outcomes(self, refusal: str = "") -> Outcomes:
        """Yield a reply for each file: success, or failure with ``refusal`` as the reason."""

    def remove(self, *, even_pinned: bool) -> Outcomes:
        """Remove it from the cache, and yield the result for each file."""

    def verify(self) -> Outcomes:
        """Verify its checksums, and yield the result for each file."""


class Page(Protocol):
    """Stored objects that are handled together, to share round trips."""

    @property
    def items(self) -> Sequence[Stored]: ...

    def describe(
        self, *, with_users: bool, whole: bool
    ) -> AsyncIterator[Sequence[CachedFile | Outcome]]:
        """The lines of ``ls``. ``whole``: one for a directory, not one for each of its files."""


def pinned_by(names: Iterable[str]) -> str:
    """The message that refuses to remove what these users have pinned."""
    owners = dict.fromkeys(names)
    remedy = "take it off that list" if OWNER_NAME in owners else "unpin it"
    return f"pinned by {', '.join(owners)}: {remedy} first, or use --force"


def user_names(uids: Iterable[int]) -> list[str]:
    """Look up the names of these owners of pins. Blocks."""
    return [OWNER_NAME if uid >= OWNER_MIN else user_name(uid) for uid in uids]
