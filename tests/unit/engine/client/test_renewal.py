"""Which outdated copies a renewal replaces or notes, and which files its failure affects."""

import math
from types import SimpleNamespace

import pytest

from swarmcache.engine.client.answers import Answer, NewCopy
from swarmcache.engine.client.files import renewal
from swarmcache.engine.client.files.renewal import SELECTED_MIN, Failure, Renewal

MADE_NS = 100


def cached(path):
    return Answer(path, path, cached=True)


def renewal_of(outdated, *, select=None):
    """A renewal whose daemon takes each of these paths for a copy of the file at the same path."""
    reports = SimpleNamespace(connections=None, send=lambda differing, _treatment: differing)
    new = NewCopy.of(cached(b"/new"), b"/new", 0)
    return Renewal(reports, select, new, {path: (1, path) for path in outdated}, set())


@pytest.mark.parametrize(
    ("is_replaced", "changed_ns", "is_affected"),
    [(False, MADE_NS - 1, False), (False, MADE_NS, True), (True, MADE_NS - 1, True)],
)
def test_a_failure_affects_a_copy_that_was_replaced_or_may_have_changed_since(
    is_replaced, changed_ns, is_affected
):
    copy = cached(b"/graph")
    copy.replaced, copy.changed_ns = is_replaced, changed_ns

    assert Failure(Answer(b"/weights", b"/weights"), MADE_NS).affects(copy) == is_affected


def test_large_files_and_those_that_the_selection_leaves_out_are_renewed_too(monkeypatch):
    paths = [b"/large", *(b"/%d" % number for number in range(SELECTED_MIN))]
    monkeypatch.setattr(renewal, "_is_packed", lambda path: path != b"/large")
    attempt = renewal_of(paths, select=lambda sources: map(cached, sources[1:]))
    attempt._get = lambda sources, _links=(), defers=False: list(map(cached, sources))

    attempt.run()

    assert (attempt.renewed, attempt.failure) == (set(paths), None)


def test_a_failure_dates_from_the_oldest_copy_that_stays(monkeypatch):
    made_ns = {b"/a": MADE_NS + 1, b"/b": MADE_NS, b"/c": MADE_NS + 2}
    no_room = Answer(b"/a", b"/a", reason="no room")
    monkeypatch.setattr(renewal, "_made_ns", made_ns.get)
    monkeypatch.setattr(renewal, "_changed_ns", lambda _: math.inf)
    monkeypatch.setattr(renewal, "_moved_ns", lambda _: 0)
    attempt = renewal_of(made_ns)
    attempt._fetch = lambda _paths: no_room

    attempt.run()

    assert (attempt.renewed, attempt.failure) == (set(), Failure(no_room, MADE_NS))


def test_a_copy_is_dated_if_made_after_its_directorys_move_and_not_after_its_change(monkeypatch):
    """Events in one tick of the kernel's clock have equal times."""
    moved_ns = {b"/still": MADE_NS - 1, b"/moved": MADE_NS}
    changed_ns = {
        b"/still/earlier": MADE_NS - 1,
        b"/still/same_tick": MADE_NS,
        b"/still/later": MADE_NS + 1,
        b"/moved/later": MADE_NS + 1,
    }
    monkeypatch.setattr(renewal, "_moved_ns", moved_ns.get)
    monkeypatch.setattr(renewal, "_changed_ns", changed_ns.get)

    dated = renewal_of(changed_ns)._dated_among(dict.fromkeys(changed_ns, MADE_NS))

    assert dated == {b"/still/same_tick", b"/still/later"}
