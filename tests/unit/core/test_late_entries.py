"""What ``cp -r`` leaves out beside the entries that a running job has not finished."""

import pytest

from swarmcache.core.late_entries import LateCopy, left_out


def late(mtime_ns, *, marker=False, needed=True, replaces=False):
    return LateCopy(mtime_ns, marker, needed, replaces)


def test_without_a_gap_everything_arrives():
    copies = {b"/d/a": late(1, marker=True, needed=False, replaces=True), b"/d/e/b": late(2)}

    assert left_out(copies, {b"/d/e"}, {}) == set()


def test_each_late_directory_around_a_gap_is_left_out_whole():
    copies = {b"/d/1/a": late(1), b"/d/2/a": late(2), b"/d/2/e/a": late(3), b"/d/3/a": late(4)}
    directories = {b"/d/1", b"/d/2", b"/d/2/e", b"/d/3"}
    gaps = {b"/d/2/e/b": 9, b"/d/3": 9}

    assert left_out(copies, directories, gaps) == {*copies, *directories, *gaps} - {
        b"/d/1",
        b"/d/1/a",
    }


@pytest.mark.parametrize("needed", [False, True])
def test_a_marker_is_left_out_unless_it_is_older_than_all_that_is_missing(needed):
    markers = {b"/d/%d" % time: late(time, marker=True, needed=needed) for time in (4, 5, 6)}
    copies = {b"/d/e/a": late(5), b"/d/e/b": late(7), b"/d/data": late(8), **markers}

    found = left_out(copies, {b"/d/e"}, {b"/d/e/c": 9})

    assert found & {b"/d/data", *markers} == {b"/d/5", b"/d/6"}


def test_a_gap_elsewhere_takes_no_marker_from_a_new_directory():
    copies = {b"/d/e/new": late(2, marker=True), b"/d/e/again": late(2, marker=True, needed=False)}

    assert left_out(copies, set(), {b"/d/gap": 1}) == {b"/d/gap", b"/d/e/again"}


def test_nothing_is_replaced_beside_or_above_a_gap():
    copies = {path: late(1, replaces=True) for path in (b"/d/a", b"/d/e/a", b"/d/f/a")}

    assert left_out(copies, set(), {b"/d/e/gap": 2}) == {b"/d/a", b"/d/e/a", b"/d/e/gap"}


def test_each_gap_and_each_directory_above_it_counts():
    copies = {b"/d/e/a": late(1, replaces=True), b"/d/f/a": late(1, replaces=True)}
    markers = {b"/d/f/g/marker": late(3, marker=True), b"/d/marker": late(3, marker=True)}
    gaps = {b"/d/e/gap": 2, b"/d/f/g/gap": 2}

    assert left_out(copies | markers, set(), gaps) == {*copies, *markers, *gaps}
