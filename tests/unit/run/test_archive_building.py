"""Which files the builder of a code archive removes."""

from swarmcache.run.archiving.building import obsolete

NOW_S = 1e9


def test_only_the_newest_archives_stay() -> None:
    written_s = {f"{age}.code": NOW_S - age for age in range(10)}

    assert sorted(obsolete(written_s, NOW_S)) == ["8.code", "9.code"]


def test_an_expired_draft_goes_but_a_current_one_and_foreign_files_stay() -> None:
    written_s = {"a.code.1.building": NOW_S - 3600, "b.code.7.building": NOW_S - 5, "notes": 0.0}

    assert obsolete(written_s, NOW_S) == ["a.code.1.building"]
