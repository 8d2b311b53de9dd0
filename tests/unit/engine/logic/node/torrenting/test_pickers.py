"""The chunks that partners are fetching into a rack."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from swarmcache.engine.logic.node.torrenting.pickers import COMING_S, RackView


def test_only_nodes_with_the_same_non_empty_label_are_near() -> None:
    rack = RackView("r1")
    assert rack.meet("a", "r1") and not rack.meet("b", "r2") and not rack.meet("c", "")
    assert rack.partners == {"a"}

    nowhere = RackView("")
    assert not nowhere.meet("a", "") and not nowhere.meet("b", "r1") and not nowhere.partners


def test_an_incoming_chunk_lasts_until_it_is_withdrawn_or_expires() -> None:
    rack = RackView("r1")
    rack.meet("a", "r1")
    rack.brings("a", [0, 2], 10.0)
    rack.brings("far", [1], 10.0)
    assert rack.coming(10.0) == 0b101

    rack.brings("a", [2], 11.0)
    assert rack.coming(11.0) == 0b100
    assert rack.wake_at_s() == 11.0 + COMING_S
    assert rack.coming(11.0 + COMING_S) == 0 and rack.wake_at_s() is None


def test_removing_a_partner_removes_its_incoming_chunks() -> None:
    rack = RackView("r1")
    for node in ("a", "b"):
        rack.meet(node, "r1")
    rack.brings("a", [0], 0.0)
    rack.brings("b", [0, 1], 0.0)
    rack.part("a")

    assert rack.coming(0.0) == 0b10 and "a" not in rack.partners


STEPS = st.lists(
    st.tuples(
        st.sampled_from(["meet", "part", "brings", "came", "wait"]),
        st.sampled_from("abc"),
        st.lists(st.integers(0, 5), unique=True),
    )
)


@given(STEPS)
def test_no_incoming_chunk_outlasts_its_timeout(
    steps: list[tuple[str, str, list[int]]],
) -> None:
    rack = RackView("r1")
    now_s, told_s = 0.0, dict[int, float]()
    for step, node, chunks in steps:
        match step:
            case "meet":
                rack.meet(node, "r1")
            case "part":
                rack.part(node)
            case "brings":
                rack.brings(node, chunks, now_s)
                told_s |= {chunk: now_s for chunk in chunks if node in rack.partners}
            case "came":
                rack.came(sum(1 << chunk for chunk in chunks))
                assert not any(rack.coming(now_s) >> chunk & 1 for chunk in chunks)
            case "wait":
                now_s += COMING_S / 2
        coming = rack.coming(now_s)
        rack.check()
        for chunk in range(6):
            if coming >> chunk & 1:
                assert told_s[chunk] + COMING_S > now_s
