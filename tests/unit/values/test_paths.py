"""The common start of names."""

from hypothesis import given, strategies

from swarmcache.values.paths import common_start


@given(strategies.lists(strategies.text("ab", max_size=3), min_size=1))
def test_it_is_the_longest_start_that_all_names_have(names):
    starts = [names[0][:length] for length in range(len(names[0]) + 1)]
    shared = [start for start in starts if all(name.startswith(start) for name in names)]

    assert common_start(names) == shared[-1]
