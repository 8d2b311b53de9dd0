"""The table of results, and the order of measurements."""

import re

from benchmarks.tools.report import Figure, Spread, in_turns, table


def test_the_table_marks_a_missed_target() -> None:
    slow = Figure(
        "a hit",
        Spread.of([30.0, 40.0, 20.0]),
        "ms",
        "nothing",
        Spread.of([10.0]),
        "ratio <= 2",
        False,
    )

    cells = re.split(r" {2,}", table([slow]).splitlines()[2])
    assert cells == [
        "a hit",
        "30.0 (20.0..40.0) ms",
        "nothing: 10.0 ms",
        "3.00",
        "ratio <= 2",
        "NOT MET",
    ]


def test_measurements_take_turns_at_going_first() -> None:
    order: list[str] = []

    def note(name: str) -> float:
        order.append(name)
        return float(len(order))

    first, second = in_turns(lambda: note("a"), lambda: note("b"), 2)

    assert order == ["a", "b", "b", "a"]
    assert (first, second) == ([1.0, 4.0], [2.0, 3.0])
