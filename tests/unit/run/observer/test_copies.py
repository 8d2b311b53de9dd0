"""The observer counts the opens of copies, with the kernel's inotify."""

import os
from pathlib import Path

import pytest

from swarmcache.run import inotify
from swarmcache.run.inotify import heads_of
from swarmcache.run.logic.closing_report import united
from swarmcache.run.logic.protocol import Fetch, Input, InputKind, Mount, Options
from swarmcache.run.observer import copies
from swarmcache.run.observer.copies import Inventory
from swarmcache.run.watch.journal import Journal


def usage_after(tmp_path, names, opened):
    """Open files of a directory that is mounted whole."""
    copy = tmp_path / "cache/nfs/data"
    copy.mkdir(parents=True)
    for name in names:
        (copy / name).write_bytes(b"x")
    mount = Mount(b"/nfs/data", b"/nfs/data", bytes(copy), bytes(tmp_path / "cache"), is_whole=True)
    Journal([bytes(tmp_path)]).append([mount])
    options = Options([Input(InputKind.MOUNT, b"/nfs/data")], None, False, None)

    watcher = inotify.Inotify()
    observed = copies.Copies(Fetch(options, [bytes(tmp_path)], False, True), watcher)
    observed.add([])
    for batch in (opened[:1], opened[1:]):
        observed.unwatch_finished()
        for name in batch:
            os.close(os.open(copy / name, os.O_RDONLY))
        events = watcher.take_events()
        observed.note_events(events, heads_of(events))

    watcher.close()
    return united(observed.uses(), nodes=1)


def test_names_of_any_length_and_with_any_bytes_are_counted(tmp_path):
    names = ["\n" * length for length in range(1, 256)]

    usage = usage_after(tmp_path, names, names[::2] * 2)

    assert (usage.opened_files, usage.files, usage.is_exact) == (128, 255, True)


def test_a_large_input_is_sampled(tmp_path, monkeypatch):
    monkeypatch.setattr(copies, "LISTED_MAX", 200)
    names = list(map(str, range(600)))

    usage = usage_after(tmp_path, names, names[:300])

    assert not usage.is_exact and usage.files == 600 and 240 < usage.opened_files < 360


def test_an_overflow_of_the_queue_leaves_a_gap(tmp_path):
    queued_max = int(Path("/proc/sys/fs/inotify/max_queued_events").read_text())
    if queued_max > 100_000:
        pytest.skip("the queue is very long")

    usage = usage_after(tmp_path, "abc", "ab" * (queued_max // 2 + 1) + "c")

    assert (usage.opened_files, usage.is_exact) == (2, False)


def test_a_user_without_watches_to_spare_gets_none_and_a_gap(tmp_path, monkeypatch):
    monkeypatch.setattr(inotify, "inotify_watch_counts", lambda _: [1 << 40])

    usage = usage_after(tmp_path, "a", "a")

    assert (usage.opened_files, usage.is_exact) == (0, False)


def test_the_opens_of_an_archive_are_united_although_each_node_names_it_differently(tmp_path):
    uses = []
    for node, opened in {"n1": "", "n2": "ab", "n3": "bc"}.items():
        root = tmp_path / node / f".swarmcache-private/images.tar-{node}"
        (root / "images").mkdir(parents=True)
        for name in "abcd":
            (root / "images" / name).touch()
        watcher = inotify.Inotify()
        inventory = Inventory(watcher)
        inventory.add_tree(bytes(root), bytes(tmp_path / node), listed_max=100)

        for name in opened:
            (root / "images" / name).read_bytes()
        uses.append(inventory.use(0, set(inventory.events) - set(watcher.take_events())))
        watcher.close()

    assert united(uses, nodes=3) == (3, 4, True)
