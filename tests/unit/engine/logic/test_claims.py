"""The table of the paths that jobs have been given."""

from hypothesis import given
from hypothesis import strategies as st

from swarmcache.engine.logic import claims
from swarmcache.engine.logic.claims import ClaimTable, Job, PathSet
from swarmcache.values.paths import is_within

paths = st.lists(st.sampled_from([b"/a", b"/ab", b"/b"]), max_size=3).map(b"".join)


@given(st.lists(paths, unique=True), st.integers(0, 3), paths)
def test_a_set_of_paths_answers_as_a_search_would(added, removed_count, asked):
    found = PathSet()
    assert all(map(found.add, added))
    assert not any(map(found.add, added))
    for path in added[:removed_count]:
        found.remove(path)
    kept = added[removed_count:]

    below = [path for path in kept if is_within(path, asked)]
    is_covered = any(is_within(asked, path) for path in kept)
    assert (found.covers(asked), found.within(asked)) == (is_covered, below)
    assert found.overlaps(asked) == (is_covered or bool(below))


def test_a_path_is_claimed_until_its_last_job_ends():
    table, first, second = ClaimTable(), Job(1, "17"), Job(1, session=17)
    table.add(first, [b"/data"])
    table.add(second, [b"/data/file"])
    assert not table.covers(2, b"/data")

    table.end(first)

    assert (table.covers(1, b"/data/file"), table.covers(1, b"/data/other")) == (True, False)
    assert table.jobs_at(1, b"/data") == {second}


def test_beyond_the_limit_the_largest_job_loses_what_it_has_not_asked_for_longest(monkeypatch):
    monkeypatch.setattr(claims, "CLAIMS_PER_USER_MAX", 3)
    table = ClaimTable()
    table.add(Job(1, "small"), [b"/a"])
    table.add(Job(1, "large"), [b"/b", b"/c", b"/b", b"/d"])

    assert table.trim(1)

    assert table.within(1, b"") == {b"/a", b"/b", b"/d"}


def test_each_of_a_users_jobs_is_asked():
    table, jobs = ClaimTable(), {b"/a": Job(1, "a"), b"/b": Job(1, "b")}
    for path, job in jobs.items():
        table.add(job, [path])

    for path, job in jobs.items():
        assert table.covers(1, path) and table.jobs_at(1, path) == {job}
