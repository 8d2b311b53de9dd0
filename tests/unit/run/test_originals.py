"""Whether a job could change the original of an input."""

import os

import pytest

from swarmcache.run import originals


@pytest.fixture
def can_write(tmp_path, monkeypatch):
    """Asks about a path while only some names are writable, which holds for root too."""
    for name in ("set/deep/a", "set/b", "outside"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    (tmp_path / "set/b.idx").touch()
    (tmp_path / "set/link").symlink_to("../outside")

    def can_write(path, *writable):
        allowed = {os.path.realpath(bytes(tmp_path / name)) for name in writable}
        monkeypatch.setattr(os, "access", lambda path, _: os.path.realpath(path) in allowed)
        return originals.can_write(bytes(tmp_path / path))

    return can_write


@pytest.mark.parametrize("writable", ["set", "set/b", "set/deep", "set/deep/a"])
def test_one_writable_entry_makes_a_directory_writable(can_write, writable, monkeypatch):
    monkeypatch.setattr(originals, "_CHECKED_AT_ONCE", 1)

    assert can_write("set", writable)


def test_what_lies_outside_a_directory_does_not_count(can_write):
    assert not can_write("set", ".", "outside")


def test_a_file_can_be_changed_or_else_removed(can_write):
    assert can_write("set/b", "set/b") and can_write("set/b", "set")
    assert not can_write("set/b", "set/b.idx")


def test_a_prefix_stands_for_its_files(can_write, tmp_path):
    (tmp_path / "set/b").unlink()

    assert can_write("set/b", "set/b.idx") and not can_write("set/b", "set/deep")
