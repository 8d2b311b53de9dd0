"""Reassembles the files or packs of a group (its *members*) that arrive in several chunks.

A member stays in memory until it is complete, and its parts are served from there meanwhile.

``logic/node/torrenting/open_members.py`` limits how many there are.
"""

from __future__ import annotations

import threading
from dataclasses import dataclass

from swarmcache.engine.logic.group_layout import Fragment, GroupLayout
from swarmcache.system.service.buffers import copy, own_buffer


@dataclass(slots=True)
class _Buffer:
    data: memoryview
    missing: set[int]  # chunks


class MemberBuffers:
    """The incomplete members of one group. Thread-safe."""

    def __init__(self, layout: GroupLayout) -> None:
        self._layout = layout
        self._lock = threading.Lock()
        self._buffers: dict[int, _Buffer] = {}

    def put(self, fragment: Fragment, data: memoryview) -> memoryview | None:
        """Add verified bytes, and return their member if it is complete. Raises OSError.

        A whole member is returned without a copy.
        """
        if fragment.whole:
            return data

        with self._lock:
            buffer = self._buffers.get(fragment.member)
            if buffer is None:
                empty = own_buffer(self._layout.member_bytes(fragment.member))
                buffer = _Buffer(empty, set(self._layout.chunks_of(fragment.member)))
                self._buffers[fragment.member] = buffer

            copy(data, buffer.data[fragment.in_member])
            buffer.missing.difference_update(fragment.chunks)
            return None if buffer.missing else buffer.data

    def find(self, fragment: Fragment) -> memoryview | None:
        """The bytes of a fragment, if they have been put and not released."""
        with self._lock:
            buffer = self._buffers.get(fragment.member)
            if buffer is None or not buffer.missing.isdisjoint(fragment.chunks):
                return None
            return buffer.data[fragment.in_member]

    def release(self, member: int) -> None:
        """Free the buffer of a member that is served from elsewhere now."""
        with self._lock:
            self._buffers.pop(member, None)

    def release_all(self) -> None:
        with self._lock:
            self._buffers.clear()
