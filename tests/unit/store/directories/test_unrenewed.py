"""Which changes the note of an outdated copy concerns."""

from types import SimpleNamespace

import pytest

from swarmcache.store.directories import unrenewed
from swarmcache.store.directories.unrenewed import Unrenewed
from tests.support.disk_helpers import ME


class Files:
    """Stands in for ``UserFiles``. All copies have one inode number, as if it were reused."""

    user = ME

    def __init__(self):
        self.made_ns = {b"a": 10, b"b": 20}

    def directory(self, _path):
        return -1

    def status(self, _path):
        return SimpleNamespace(st_ino=1)


@pytest.fixture
def files(monkeypatch):
    files = Files()
    monkeypatch.setattr(unrenewed, "made_ns", lambda _, name: files.made_ns[name])
    return files


@pytest.mark.parametrize(
    ("for_all", "changed_ns", "is_concerned"),
    [(False, 9, False), (False, 10, True), (True, 0, True)],
)
def test_a_note_concerns_the_changes_since_its_copy_or_all(
    files, for_all, changed_ns, is_concerned
):
    notes = Unrenewed()
    notes.note(files, b"/d/b")
    notes.note(files, b"/d/a", for_all=for_all)

    assert notes.any_made_before(files, b"/d", changed_ns) == is_concerned


def test_a_later_copy_at_a_path_gets_its_own_note(files):
    notes = Unrenewed()
    notes.note(files, b"/d/a")
    files.made_ns[b"a"] = 30

    notes.note(files, b"/d/a")

    assert notes.is_noted(files, b"/d/a")
    assert not notes.is_noted(files, b"/d/b")


def test_the_note_of_a_replaced_copy_hides_no_other(files):
    notes = Unrenewed()
    notes.note(files, b"/d/a")
    notes.note(files, b"/d/b")
    files.made_ns[b"a"] = 30

    assert notes.any_made_before(files, b"/d", 40)
