"""Which scan may change a name that overlapping copies share."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmcache.directories.logic import recency
from swarmcache.directories.logic.recency import ScanHistory, ScanResult, Winner, winner_among
from swarmcache.engine.wire.snapshot import Entry, Kind

PATH = b"/d/sub/f"


def scan(root, entries, began_s, ended_s, whole=True, digest=b"digest"):
    by_name = {entry.name: entry for entry in entries}
    return ScanResult(root, whole, digest, by_name.get, began_s, ended_s)


def file(name, version, **fields):
    return Entry(name, Kind.FILE, ctime_ns=version, **fields)


def winner(ours, theirs, path=PATH):
    known = ScanHistory()
    known.add_scan(b"theirs", theirs)
    return winner_among(ours, known.rivals(b"ours", ours), path)


scans = st.tuples(
    st.sampled_from([b"/d", b"/d/sub"]),
    st.lists(st.integers(0, 12), min_size=3, max_size=3).map(sorted),
    st.booleans(),
)


@pytest.mark.slow
@settings(derandomize=True, max_examples=300)
@given(st.lists(scans, max_size=8))
def test_a_name_never_returns_to_an_older_state(requests):
    """The source changes at every moment. A scan sees the name at any time while it runs."""
    known, version, latest = ScanHistory(), -1, {}
    for root, (began_s, seen_s, ended_s), evicted in requests:
        if began_s < latest.get(root, 0):
            continue  # the scans of one directory are ordered by its record
        ours = scan(
            root, [file(PATH[len(root) + 1 :], seen_s)], began_s, ended_s, True, b"%d" % seen_s
        )
        owned = winner_among(ours, known.rivals(root, ours), PATH) is Winner.THIS
        if owned and not known.was_current_after(PATH, began_s, ours.digest):
            assert seen_s >= version
            version, latest[root] = seen_s, ended_s
            known.add_scan(root, ours)
            if evicted:
                known.withdraw(root)


def test_only_a_scan_that_is_not_certainly_older_and_disagrees_is_a_rival():
    ours = scan(b"/d", [file(b"sub/f", 1)], 10, 20)
    times = {(1, 9): Winner.THIS, (1, 11): Winner.UNKNOWN, (11, 12): Winner.LATER}
    for (began_s, ended_s), expected in times.items():
        assert winner(ours, scan(b"/d/sub", [file(b"f", 2)], began_s, ended_s)) is expected
        assert winner(ours, scan(b"/d/sub", [], began_s, ended_s)) is expected
        assert winner(ours, scan(b"/d/sub", [file(b"f", 1)], began_s, ended_s)) is Winner.THIS


def test_a_list_says_nothing_of_other_names():
    ours = scan(b"/d", [file(b"sub/f", 1)], 1, 2)

    assert winner(ours, scan(b"/d", [file(b"g", 1)], 3, 4, whole=False)) is Winner.THIS
    assert winner(ours, scan(b"/d", [file(b"sub/f", 2)], 3, 4, whole=False)) is Winner.LATER


def test_snapshots_with_different_roots_agree_on_links():
    pairs = [
        (Entry(b"sub/f", Kind.HARD_LINK, target=b"a"), file(b"f", 1)),
        (Entry(b"sub/f", Kind.SYMLINK, target=b"../a"), file(b"f", 1, source=b"/d/a")),
        (Entry(b"sub/f", Kind.SYMLINK, target=b"../x"), Entry(b"f", Kind.SYMLINK, target=b"/d/x")),
    ]
    for outer, inner in pairs:
        later = scan(b"/d/sub", [inner], 3, 4)
        assert winner(scan(b"/d", [file(b"a", 1), outer], 1, 2), later) is Winner.THIS
        expected = Winner.LATER if inner.kind is Kind.FILE else Winner.THIS
        assert winner(scan(b"/d", [file(b"a", 0), outer], 1, 2), later) is expected


def test_a_forgotten_mark_still_protects_its_path(monkeypatch):
    monkeypatch.setattr(recency, "CURRENT_PATHS_MAX", 1)
    known = ScanHistory()
    known.note_current(PATH, 5)
    known.note_current(b"/other", 6)

    assert known.was_current_after(PATH, 4, b"digest") and not known.was_current_after(
        PATH, 5, b"digest"
    )


def test_a_linked_directory_is_copied_unless_its_parent_has_changed_since_the_scan():
    linked = Entry(b"link", Kind.DIRECTORY, source=b"/d/target")
    known, ours = ScanHistory(), scan(b"/d/sub", [linked], 2, 4, digest=b"ours")
    known.add_scan(b"parent", scan(b"/d", [], 0, 1))

    known.add_scan(b"parent", scan(b"/d", [], 3, 5))
    assert known.may_copy_target(ours, linked)

    known.add_scan(b"parent", scan(b"/d", [], 5, 6, digest=b"changed"))
    assert not known.may_copy_target(ours, linked)
