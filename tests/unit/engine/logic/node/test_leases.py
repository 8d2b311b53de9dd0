"""An expired lease is never valid again, for any order of events."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmcache.engine.logic.node.leases import HUNG_S, Leases
from swarmcache.engine.wire.control import Lease

FILES = [b"a" * 32, b"b" * 32]


def granted(leases: Leases, lease_id: int, until_s: float, now_s: float) -> None:
    """The tracker grants a lease, and its range is read."""
    leases.extend(until_s, now_s)
    leases.begin(Lease(lease_id, FILES[lease_id % 2], 0, 4, until_s), "nfs01:/export", "ada", now_s)


STEPS = st.lists(
    st.tuples(
        st.sampled_from(("grant", "renew", "adopt", "cancel", "end")),
        st.integers(0, 3),
        st.floats(0.1, 4.0),
    ),
    max_size=30,
)


@given(STEPS)
def test_an_expired_lease_stays_expired(
    steps: list[tuple[str, int, float]],
) -> None:
    leases = Leases()
    over: set[int] = set()
    now_s = 100.0
    for number, (action, some, pause_s) in enumerate(steps):
        now_s += pause_s
        over |= {each for each in range(number) if not leases.may_read(each, now_s)}
        held = [lease.lease_id for lease in leases.held()]
        match action:
            case "grant":
                granted(leases, number, now_s + 2.5, now_s)
            case "renew":
                leases.renew(now_s + 2.5, now_s)
            case "adopt":  # by a tracker that knows some of the unexpired leases
                alive = [each for each in held if each not in over]
                ended = leases.not_adopted(alive[:some], now_s + 2.5)
                for lease in ended:
                    lease.returned = True
                assert len(ended) == len(held) - len(alive[:some])
            case "cancel":
                leases.cancel(FILES[some % 2], "changed")
            case "end":
                for each in held[:1]:
                    assert leases.end(each, now_s) is not None
        assert not any(leases.may_read(each, now_s) for each in over)
        leases.check(FILES)

    assert not any(leases.may_read(lease.lease_id, math.inf) for lease in leases.held())


def test_a_lease_that_is_granted_late_does_not_shorten_the_others() -> None:
    leases = Leases()
    granted(leases, 1, 103.0, 100.0)
    granted(leases, 2, 102.0, 100.5)

    assert leases.may_read(1, 102.9)
    assert leases.may_read(2, 102.9)


def test_a_cancelled_lease_keeps_its_first_reason() -> None:
    leases = Leases()
    granted(leases, 1, 103.0, 100.0)
    leases.cancel(FILES[1], "changed")
    leases.cancel(FILES[1], "the disk is full")

    assert not leases.may_read(1, 100.0)
    assert leases.end(1, 100.0).cancelled == "changed"
    assert not leases


def test_a_lease_without_pending_io_is_a_bug() -> None:
    leases = Leases()
    granted(leases, 1, 103.0, 100.0)

    with pytest.raises(AssertionError, match="without a reader"):
        leases.check([FILES[0]])


@pytest.mark.parametrize("lease_s", [HUNG_S / 2, HUNG_S * 2])
def test_a_reader_stops_by_itself_at_the_deadline_or_once_it_counts_as_hung(lease_s: float) -> None:
    leases = Leases()
    granted(leases, 1, 100.0 + lease_s, 100.0)
    end_s = 100.0 + min(lease_s, HUNG_S)

    assert leases.may_read(1, end_s - 0.001)
    assert not leases.may_read(1, end_s)


def test_a_renewal_at_the_deadline_is_too_late() -> None:
    leases = Leases()
    granted(leases, 1, 102.0, 100.0)

    leases.renew(104.0, 102.0)

    assert not leases.may_read(1, 102.0)


def test_the_next_reader_may_pause_twice_as_long_as_the_last_one_did() -> None:
    leases = Leases()
    granted(leases, 1, 1000.0, 100.0)
    assert leases.progressed(1, 108.0) and leases.progressed(1, 109.0)
    leases.end(1, 109.0)

    granted(leases, 2, 1000.0, 200.0)

    assert not leases.progressed(1, 200.0)
    assert leases.may_read(2, 215.0) and not leases.may_read(2, 216.0)
