"""Who wants a download: its users, their waiting requests, and their references.

``cancellations.py`` explains references, and decides when a download is cancelled.

Invariant: the requests are in order of arrival, and a cancelled download has none.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field, replace


@dataclass(slots=True)
class Interest:
    """The users and requests of one download."""

    users: dict[str, None]  # in order of arrival
    can_read: bool  # a client has passed the source
    needs_client: bool = False  # only a waiting client can read the source
    requests: dict[int, float] = field(default_factory=dict)  # when each began to wait
    references: Counter[str] = field(default_factory=Counter)  # by user
    ends_at_s: float | None = None  # set while the download is cancelled

    @property
    def user(self) -> str:
        """The first user that wanted the file."""
        return next(iter(self.users))

    @property
    def is_cancelled(self) -> bool:
        """No request wants it. It stays open until ``ends_at_s``, but gets no further chunks."""
        return self.ends_at_s is not None

    def add_user(self, user: str, can_read: bool) -> None:
        """Note a further user, whose client may have passed the source."""
        self.users[user] = None
        self.can_read = self.can_read or can_read

    def add_request(self, request: int, now_s: float) -> None:
        self.requests[request] = now_s

    def end_request(self, request: int) -> None:
        del self.requests[request]

    def take_requests(self) -> list[int]:
        """Remove and return all waiting requests."""
        requests, self.requests = self.requests, {}
        return list(requests)

    def add_reference(self, user: str) -> None:
        self.references[user] += 1

    def drop_reference(self, user: str) -> None:
        """Take back one reference of this user, if there is any."""
        self.references -= Counter([user])

    def drop_all_references(self, user: str | None) -> None:
        """Take back all references of this user, or with None those of all users."""
        if user is None:
            self.references.clear()
        else:
            del self.references[user]

    def cancel(self, ends_at_s: float) -> None:
        """Cancel the download. It no longer reads the source."""
        self.can_read = False
        self.ends_at_s = ends_at_s

    def revive(self) -> None:
        """End the cancellation."""
        self.ends_at_s = None

    def hand_over(self) -> Interest:
        """A copy for the next attempt, which takes the waiting requests with it."""
        successor = replace(self)
        self.requests = {}
        return successor

    def check(self) -> None:
        """Assert the invariant."""
        since_s = list(self.requests.values())
        assert since_s == sorted(since_s), "requests are out of order"
        assert not (self.is_cancelled and self.requests), "a cancelled download has a request"
