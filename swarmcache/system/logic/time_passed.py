"""The event that all state machines with a deadline share."""

from msgspec import Struct


class TimePassed(Struct, frozen=True):
    """The time of ``wake_at_s`` may have come. A state machine checks its own deadlines."""
