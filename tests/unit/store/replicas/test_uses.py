"""The in-memory record of use: a replica that is being evicted is not served."""

from __future__ import annotations

from collections.abc import Mapping

import pytest

from swarmcache.errors import NoSpace, SourceChanged
from swarmcache.store.replicas.uses import PATHS_MAX, PathUses, Uses

ONE, OTHER = b"one", b"other"


def test_a_replica_is_not_served_during_its_eviction() -> None:
    uses = Uses()
    assert uses.leave(ONE, newest_s=100.0)

    assert not uses.note_used(ONE, 101.0)
    assert uses.note_used(OTHER, 101.0)
    uses.left(ONE)
    assert uses.note_used(ONE, 102.0)
    assert uses.used_s(ONE) == 102.0


def test_eviction_does_not_begin_on_a_served_or_held_replica() -> None:
    uses = Uses()
    uses.note_used(ONE, 101.0)
    assert not uses.leave(ONE, newest_s=100.0)
    assert uses.leave(ONE, newest_s=101.0)
    uses.left(ONE)

    uses.hold(OTHER)
    uses.hold(OTHER)
    uses.release(OTHER)
    assert uses.held(OTHER)
    assert not uses.leave(OTHER, newest_s=100.0)
    uses.release(OTHER)
    assert uses.leave(OTHER, newest_s=100.0)


def test_a_last_use_time_is_always_in_memory_or_in_the_index() -> None:
    uses = Uses()
    index: dict[bytes, float] = {}

    def fail(noted: Mapping[bytes, float]) -> None:
        raise NoSpace("the index cannot grow")

    def write(noted: Mapping[bytes, float]) -> None:
        assert uses.used_s(ONE) == 101.0  # still here while it is written
        index.update(noted)
        uses.note_used(OTHER, 103.0)  # meanwhile

    uses.note_used(ONE, 101.0)
    uses.note_used(OTHER, 102.0)
    with pytest.raises(NoSpace):
        uses.flush(fail)
    assert uses.used_s(ONE) == 101.0

    uses.flush(write)
    assert index == {ONE: 101.0, OTHER: 102.0}
    assert (uses.used_s(ONE), uses.used_s(OTHER)) == (0.0, 103.0)


def test_a_path_is_not_returned_while_it_is_relinked() -> None:
    paths = PathUses()
    with paths.changing(b"/path", b"old", 1.0):
        assert not paths.note(b"/path", b"new", 2.0)
    with pytest.raises(SourceChanged), paths.changing(b"/path", b"old", 1.0):
        pass
    assert paths.note(b"/path", b"new", 1.0)


def test_the_number_of_remembered_paths_is_bounded() -> None:
    paths = PathUses()
    for number in range(PATHS_MAX + 1):
        assert paths.note(b"%d" % number, b"new", 2.0)

    assert paths.note(b"0", b"old", 1.0)
    assert not paths.note(b"%d" % PATHS_MAX, b"old", 1.0)
