"""The state of each chunk of one download. Sets of chunks are bit masks.

A chunk is missing, in flight (requested from one or more peers), being read (in a range leased to
this node) or held (on disk and verified). The chunks of a group take memory as soon as they are no
longer missing, so every change of state is passed on to ``OpenMembers``.

Invariant: every chunk is in exactly one of the four states.
"""

from __future__ import annotations

from swarmcache.chunks import full_mask
from swarmcache.engine.logic.node.torrenting.open_members import OpenMembers


class ChunkStates:
    """The chunks that are ``missing``, ``reading`` and ``held``. All others are in flight."""

    def __init__(self, chunk_count: int, open_members: OpenMembers | None) -> None:
        self.full = full_mask(chunk_count)
        self.missing = self.full
        self.reading = 0
        self.held = 0
        self._open_members = open_members

    def wanted(self, offered: int) -> int:
        """Those of the ``offered`` chunks that are missing, and for which there is memory."""
        offered &= self.missing
        return offered if self._open_members is None else self._open_members.allowed(offered)

    def request_begins(self, chunks: int) -> None:
        """These missing chunks are in flight."""
        self.missing ^= chunks
        if self._open_members is not None:
            self._open_members.begin(chunks)

    def request_ends(self, chunks: int) -> int:
        """These chunks are no longer in flight. Returns those that are missing again."""
        chunks &= ~(self.held | self.reading)
        if chunks:
            self._miss_again(chunks)
        return chunks

    def read_begins(self, chunks: int) -> None:
        """Those of these chunks that are missing are being read."""
        chunks &= self.missing
        self.missing ^= chunks
        self.reading |= chunks
        members = self._open_members
        if members is not None and members.unpacks:  # files are read gradually
            members.begin(chunks)

    def read_ends(self, chunks: int) -> int:
        """These chunks are no longer being read. Returns those that are missing again."""
        chunks &= self.reading
        self.reading ^= chunks
        self._miss_again(chunks)
        return chunks

    def hold(self, chunks: int) -> int:
        """These chunks are on disk. Returns those that are new."""
        new = chunks & ~self.held
        self.held |= new
        self.missing &= ~new
        self.reading &= ~new
        if self._open_members is not None:
            self._open_members.arrived(new, self.held)
        return new

    def check(self, requested: int) -> None:
        """Assert the invariant, given the chunks of all outstanding requests."""
        flying = requested & ~self.held & ~self.reading
        assert not self.held & self.missing, "a held chunk is missing"
        assert not self.held & self.reading, "a held chunk is being read"
        assert not self.reading & self.missing, "a chunk being read is missing"
        assert not flying & self.missing, "a chunk in flight is missing"
        assert self.held | self.missing | self.reading | flying == self.full, "a chunk is lost"
        if self._open_members is not None:
            self._open_members.check()

    def _miss_again(self, chunks: int) -> None:
        self.missing |= chunks
        if self._open_members is not None:
            self._open_members.cancel(chunks)
