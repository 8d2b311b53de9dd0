"""The interface that a cached file and a cached directory offer to ``handlers/cache.py``."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Sequence
from typing import Protocol

from swarmcache.daemon.local.user_names import user_name
from swarmcache.protocol.local import CachedFile, Outcome

FETCHED = "it is being fetched, and was left alone"
POSTPONED = "a running job has it mounted: it is removed when that job ends, or now with --force"
GONE = "not cached any more"

Outcomes = AsyncIterator[list[Outcome]]  # one for each file, in pages


class Stored(Protocol):
    """A file, a directory, a part of one, or an extraction. Methods raise LocalError."""

    @property
    def sources(self) -> Sequence[bytes]:
        """The real paths that a user must be able to read to get it."""

    def is_fetched(self) -> bool: ...

    def is_held(self) -> bool: ...

    def unpinned_bytes(self) -> int:
        """What a pin would add to the size of all that is pinned. Blocks."""

    def pin(self, uid: int) -> bool:
        """False if it is gone. Blocks."""

    def unpin(self, uid: int | None) -> None:
        """Remove one user's pin, or (None) all pins. Blocks."""

    def outcomes(self, refusal: str = "") -> Outcomes:
        """The reply that a request was carried out, or else why not."""

    def remove(self, *, even_pinned: bool) -> Outcomes: ...

    def verify(self) -> Outcomes: ...


class Page(Protocol):
    """Stored objects that are handled together, to share round trips."""

    @property
    def items(self) -> Sequence[Stored]: ...

    def describe(self, *, with_users: bool, whole: bool) -> AsyncIterator[list[CachedFile]]:
        """The lines of ``ls``. ``whole``: one for a directory, not one for each of its files."""


def pinned_by(names: Iterable[str]) -> str:
    """Why something is not removed."""
    return f"pinned by {', '.join(names)}: unpin it first, or use --force"


def user_names(uids: Iterable[int]) -> list[str]:
    """Blocks."""
    return list(map(user_name, uids))
