"""Knows how recent each name in the users' directories is."""

from __future__ import annotations

from swarmcache.storage.directories.record import Record


class Owners:
    def remove(self, record: Record) -> None:
        """A copy is gone."""
