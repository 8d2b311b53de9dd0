"""Admission control for uploads."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from swarmcache.engine.logic.node.torrenting.upload_slots import (
    DELAYED_MAX_S,
    DELAYED_S,
    LAG_CHUNKS,
    WAITING_MAX,
    Upload,
    UploadSlots,
)

A, B = b"a" * 32, b"b" * 32


def full(uploads_max: int, version_id: bytes = A, held_chunks: int = 100) -> UploadSlots:
    """Upload slots that are all in use."""
    slots = UploadSlots(uploads_max)
    for _ in range(uploads_max):
        assert slots.admit(Upload(version_id, held_chunks))
    return slots


def test_every_request_is_served_while_slots_are_free() -> None:
    slots = full(4)

    assert not slots.waiting


def test_a_slot_is_freed_only_once() -> None:
    slots = UploadSlots(2)
    ahead = Upload(A, 100)
    assert slots.admit(ahead)
    assert slots.admit(Upload(A, 100))

    slots.leave(ahead)
    slots.leave(ahead)  # it had already lost its slot

    assert not slots.full
    assert slots.admit(Upload(A, 100))
    assert not slots.admit(Upload(A, 100))


def test_a_receiver_that_does_not_lag_is_refused_when_slots_are_full() -> None:
    slots = full(4, held_chunks=100)

    assert not slots.admit(Upload(A, 100))
    assert not slots.admit(Upload(A, 100 - LAG_CHUNKS))
    assert not slots.waiting


def test_a_lagging_receiver_waits_for_the_next_slot() -> None:
    slots = UploadSlots(3)
    ahead = Upload(A, 100)
    for upload in (ahead, Upload(A, 50), Upload(A, 50)):
        assert slots.admit(upload)

    assert slots.admit(Upload(A, 99 - LAG_CHUNKS))
    assert slots.waiting
    assert not slots.admit(Upload(A, 0))

    slots.leave(ahead)
    assert not slots.waiting


def test_a_receiver_without_chunks_lags_behind_any_other() -> None:
    """Otherwise a node can get no chunk of a five-chunk file for five seconds."""
    assert full(2, held_chunks=1).admit(Upload(A, 0))
    assert not full(2, held_chunks=2).admit(Upload(A, 1))
    assert not full(2, held_chunks=0).admit(Upload(A, 0))


def test_one_file_with_all_slots_does_not_starve_another() -> None:
    slots = UploadSlots(2)
    first = Upload(A, 100)
    assert slots.admit(first)
    assert slots.admit(Upload(A, 100))

    assert slots.admit(Upload(B, 100))
    assert not slots.admit(Upload(B, 100))

    slots.leave(first)
    assert not slots.waiting
    assert not slots.admit(Upload(B, 100))  # this file has a slot, and no lag
    assert slots.admit(Upload(A, 0))


@given(
    uploads_max=st.integers(1, 5),
    steps=st.lists(
        st.tuples(st.booleans(), st.sampled_from([A, B]), st.integers(0, 9)), max_size=60
    ),
)
def test_the_limit_holds_and_a_free_slot_is_never_refused(
    uploads_max: int, steps: list[tuple[bool, bytes, int]]
) -> None:
    slots = UploadSlots(uploads_max)
    inside: list[Upload] = []
    for comes, version_id, number in steps:
        if comes:
            upload = Upload(version_id, number)
            before = len(inside)
            if slots.admit(upload):
                inside.append(upload)
                assert before < uploads_max + WAITING_MAX
            else:
                assert before >= uploads_max
        elif inside:
            slots.leave(inside.pop(number % len(inside)))
        slots.check()
        assert slots.waiting == (len(inside) > uploads_max)


def test_a_delay_is_reported_to_its_receiver_and_the_choked_until_the_disk_may_hang():
    slots = full(1)
    assert slots.admit(Upload(B, 0, b"waiting", unanswered_since_s=0.0))
    slots.choke(b"refused", A)

    assert not slots.delayed(DELAYED_S / 2)
    assert slots.delayed(DELAYED_S) == [(b"waiting", B), (b"refused", A)]
    assert not slots.delayed(DELAYED_MAX_S)
