"""The observer notices opens of the originals of mounted files, with the kernel's inotify."""

from types import SimpleNamespace

import pytest

from swarmcache.run import inotify
from swarmcache.run.inotify import heads_of
from swarmcache.run.logic.protocol import Mount
from swarmcache.run.observer.bypass import DIRECTORIES_MAX, Bypass

COPIED = ["single/file", "tree/a/b/file", "tree/train.py", "tree/excluded", "tree/logs/file"]


@pytest.fixture
def watcher():
    watcher = inotify.Inotify()
    yield watcher
    watcher.close()


def create(top, names):
    for name in names:
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).touch()


def mount(top, name, **fields):
    original, copy = bytes(top / "nfs" / name), bytes(top / "cache" / name)
    return Mount(original, original, copy, b"", **fields)


@pytest.mark.parametrize(
    ("opened", "expected"),
    [
        ("single/file", True),
        ("tree/a/b/file", True),
        ("single/other", False),
        ("tree/new", False),
        ("tree/excluded", False),
        ("tree/logs/file", False),
        ("tree/train.py", False),
    ],
)
def test_only_an_original_that_the_job_has_a_copy_of_counts(tmp_path, watcher, opened, expected):
    create(tmp_path / "nfs", [*COPIED, "single/other", "tree/new"])
    create(tmp_path / "cache", COPIED)
    scout = SimpleNamespace(
        soon=lambda task: task(), scripts={bytes(tmp_path / "nfs/tree/train.py")}
    )
    bypass = Bypass(watcher, scout, [])
    tree = mount(tmp_path, "tree", is_whole=True, originals=[b"excluded", b"logs"])
    bypass.add([mount(tmp_path, "single/file"), tree])

    (tmp_path / "nfs" / opened).read_bytes()
    events = watcher.take_events()
    bypass.note_events(events, heads_of(events))

    assert bypass.is_seen == expected


def test_a_wide_tree_leaves_watches_for_the_others(tmp_path, watcher):
    names = [*(f"wide/{number}/file" for number in range(2 * DIRECTORIES_MAX)), "small/file"]
    create(tmp_path / "nfs", names)
    create(tmp_path / "cache", names)
    tasks = []
    bypass = Bypass(watcher, SimpleNamespace(soon=tasks.append, scripts=set()), [])
    bypass.add([mount(tmp_path, name, is_whole=True) for name in ("wide", "small")])
    for task in tasks:
        task()

    (tmp_path / "nfs/small/file").read_bytes()
    events = watcher.take_events()
    bypass.note_events(events, heads_of(events))

    assert bypass.is_seen and len(tasks) == DIRECTORIES_MAX
