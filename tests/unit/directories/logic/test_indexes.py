"""The indexes and the totals of overlaps give what a scan of all items gives."""

import random

import pytest

from swarmcache.directories.logic.indexes import PathIndex, RangeIndex
from swarmcache.directories.logic.overlaps import Overlaps, Size
from swarmcache.values.paths import is_within, overlap


def some_path(rng):
    return b"".join(rng.choices([b"/a", b"/ab", b"/b"], k=rng.randint(1, 3)))


def some_range(rng):
    first = rng.randrange(-50, 50)
    return first, first + rng.choice([0, 1, 2, 7, 8, rng.randrange(100)])


@pytest.mark.parametrize("seed", range(3))
def test_items_are_found_by_path(seed):
    rng, index, paths = random.Random(seed), PathIndex(), {}
    for _ in range(300):
        if (item := rng.randrange(12)) in paths:
            index.remove(paths.pop(item), item)
        else:
            paths[item] = some_path(rng)
            index.add(paths[item], item)

        asked = some_path(rng)
        above = [item for item in paths if is_within(asked, paths[item])]
        assert index.covering(asked) == sorted(above, key=lambda item: -len(paths[item]))
        assert index.within(asked) == [item for item in paths if is_within(paths[item], asked)]
        assert index.within(b"") == list(paths)
        assert sorted(index.overlapping(asked)) == sorted(
            i for i in paths if overlap(paths[i], asked)
        )


@pytest.mark.parametrize("seed", range(3))
def test_items_are_found_by_range(seed):
    rng, index, ranges = random.Random(seed), RangeIndex(), {}
    for _ in range(500):
        item = rng.randrange(20)
        ranges[item] = rng.choice([None, some_range(rng), some_range(rng)])
        index.set(item, ranges[item])

        first, last = some_range(rng)
        meeting = [item for item, it in ranges.items() if it and it[0] <= last and first <= it[1]]
        assert sorted(index.meeting(first, last)) == sorted(meeting)


@pytest.mark.parametrize("seed", range(3))
def test_each_shared_file_is_charged_once_and_each_change_is_reported(seed):
    rng, changed, copies, discounts = random.Random(seed), set(), {}, {}
    overlaps = Overlaps(changed)
    for _ in range(200):
        if (key := rng.randrange(6)) in copies:
            overlaps.remove(key)
            del copies[key], discounts[key]
        else:
            files, common = set(rng.sample(range(10), 4)), {}
            for file in files:
                others = frozenset(other for other in copies if file in copies[other])
                common[others] = common.get(others, Size()) + Size(inodes=1)
            overlaps.add(key, common)
            copies[key], discounts[key] = files, 0

        overlaps.check()
        while changed:
            if (other := changed.pop()) in copies:
                discounts[other] = overlaps.discount(other).inodes
        charged = sum(len(files) - discounts[other] for other, files in copies.items())
        assert charged == len(set().union(*copies.values()))
