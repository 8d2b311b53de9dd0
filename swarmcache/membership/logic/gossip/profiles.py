"""Tracks the members whose profile is missing, and chooses the peers to request it from.

Records are broadcast without profiles. The sender of a record has the profile, since a record is
forwarded only once its profile is known, so it is asked first. After ``TRIES_MAX`` tries a random
member is asked.

Invariant: missing profiles are requested round-robin, so none starves.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

ASKED_MAX = 21
PEERS_MAX = 4
TRIES_MAX = 3


@dataclass(slots=True)
class Missing:
    """``sender``: the node that sent the record. ``limit``: how far to forward the record when the
    profile arrives."""

    sender: int
    limit: int
    tries: int = 0


class MissingProfiles:
    """The missing profiles by subject, in request order."""

    def __init__(self) -> None:
        self._missing: dict[int, Missing] = {}

    def __len__(self) -> int:
        return len(self._missing)

    def add(self, subject: int, sender: int, limit: int) -> None:
        """A record has arrived whose profile is unknown or has changed."""
        self._missing[subject] = Missing(sender, limit)

    def pop(self, subject: int) -> Missing | None:
        """The profile has arrived, or the member is gone."""
        return self._missing.pop(subject, None)

    def requests(
        self, reachable: Callable[[int], bool], fallback: int | None
    ) -> list[tuple[int, list[int]]]:
        """The (peer, subjects) requests to send now. The peer for the longest-missing profile comes
        first, then the peers that can supply the most."""
        by_peer: dict[int, list[int]] = {}
        for subject, each in self._missing.items():
            told = each.tries < TRIES_MAX and reachable(each.sender)
            peer = each.sender if told else fallback
            if peer is not None:
                by_peer.setdefault(peer, []).append(subject)
        first = next(iter(by_peer), None)
        peers = sorted(by_peer, key=lambda peer: (peer != first, -len(by_peer[peer])))
        requests = [(peer, by_peer[peer][:ASKED_MAX]) for peer in peers[:PEERS_MAX]]
        for _, subjects in requests:
            for subject in subjects:
                each = self._missing.pop(subject)
                each.tries += 1
                self._missing[subject] = each  # Move it to the end.
        return requests
