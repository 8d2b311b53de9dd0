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


def test_an_overloaded_turn_of_the_other_installation_is_no_result() -> None:
    def measure(options: Options) -> list[Figure]:
        return [Figure("time", Spread.of([1]), overloaded=options.installation is not None)]

    (figure,) = versions.compare(measure, Options(), Path("/other"))

    assert figure.overloaded


def test_a_figure_with_several_baselines_keeps_each_and_meets_the_other_version_once():
    def measure(_):
        value = Spread.of([1.0])
        return [Figure("rate", value, "", "cp", value), Figure("rate", value, "", "rsync: skipped")]

    figures = versions.compare(measure, Options(), Path("old"))

    assert [each.compared_with for each in figures] == ["cp", "old", "rsync: skipped"]
