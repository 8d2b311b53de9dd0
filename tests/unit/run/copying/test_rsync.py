"""The changes that the wrapper reads from a dry run, beside what the real rsync then does."""

import os
import subprocess
from pathlib import Path

import pytest

from swarmcache.run.copying import rsync
from swarmcache.run.copying.arguments import Syntax, parse
from tests.support.tools import installed

NAMES = ("a", "b", "d/a", "d/e/b")
CALLS = [
    "x/",
    "x/a y/b",
    "x/a y/d z/b",
    "x/a y/",
    "x/d/ y/d/e",
    "x/ y/ z/",
    "x/d y/d",
    "-R x/./a y/./d/e z/./d/a",
    "-R {top}/x/a y/d",
]


@pytest.fixture
def top(tmp_path, monkeypatch):
    """Each file has its own path as its content."""
    for source in "xyz":
        for name in (*NAMES, f"only-{source}", f"d/e/only-{source}"):
            path = tmp_path / source / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(str(path))
    (tmp_path / "to").mkdir()
    monkeypatch.chdir(tmp_path)
    return tmp_path


def changes_of(words):
    arguments = parse(words, Syntax(()))
    output = rsync._dry_run(installed("rsync"), arguments, [], os.environ)
    return list(rsync._changes(arguments, output))


@pytest.mark.parametrize("call", CALLS)
def test_each_change_has_the_source_that_rsync_takes(top, call):
    words = ["-r", *(word.format(top=top) for word in call.split()), "to"]

    changes = changes_of(words)
    subprocess.run([installed("rsync"), *words], check=True)

    files = (path for path in (top / "to").rglob("*") if path.is_file())
    sources = {it.destination: it.source for it in changes if not it.is_directory}
    assert sources == {bytes(path): path.read_bytes() for path in files}


@pytest.mark.parametrize("call", ["missing/a y/a", "missing/d y/d", "-R missing/./d/a y/./d/a"])
def test_a_missing_source_does_not_stand_for_a_later_one_of_its_name(top, call):
    changes = changes_of(["-r", "--ignore-missing-args", *call.split(), "to"])

    assert changes
    assert [it.source for it in changes] == [bytes(top / "y") + b"/" + it.name for it in changes]


def test_implied_directories_and_removals_belong_to_the_source_that_has_them(top):
    (top / "to/d/e").mkdir(parents=True)
    (top / "to/d/e/gone").touch()
    os.utime(top / "to/d", (0, 0))

    changes = changes_of(["-rtR", "--delete", "x/./a", "y/./d/e", "to"])

    sources = {it.name: Path(os.fsdecode(it.source)) for it in changes}
    assert (sources[b"d"], sources[b"d/e/gone"]) == (top / "y/d", top / "y/d/e/gone")
