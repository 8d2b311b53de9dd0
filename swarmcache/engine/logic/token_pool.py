"""A count of free things, which threads take without waiting. Pure logic."""

from __future__ import annotations


class TokenPool:
    """``count`` tokens. Thread-safe without a lock, for which all streams of a node would queue."""

    def __init__(self, count: int) -> None:
        self.count = count
        self._free = [None] * count

    def take(self, count: int = 1, spared: int = 0) -> bool:
        """Take ``count`` tokens, or none if fewer than ``spared`` would stay."""
        if len(self._free) < count + spared:
            return False

        for taken in range(count):
            try:
                self._free.pop()
            except IndexError:  # another thread was faster
                self.give_back(taken)
                return False
        return True

    def give_back(self, count: int = 1) -> None:
        self._free.extend([None] * count)
