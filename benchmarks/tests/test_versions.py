"""The comparison of two installations."""

from pathlib import Path

from benchmarks.tools import versions
from benchmarks.tools.report import Figure, Options, Spread


def test_two_installations_take_turns_and_are_compared() -> None:
    other, order = Path("/other"), []

    def measure(options: Options) -> list[Figure]:
        order.append(options.installation)
        return [Figure("time", Spread.of([len(order) ** 2]), "s", "cp", Spread.of([2]))]

    figures = versions.compare(measure, Options(runs=2), other)

    assert order == [None, other, other, None]
    assert figures == [
        Figure("time", Spread(8.5, 1, 16), "s", "cp", Spread(2, 2, 2)),
        Figure("time", Spread(8.5, 1, 16), "s", "/other", Spread(6.5, 4, 9)),
    ]
