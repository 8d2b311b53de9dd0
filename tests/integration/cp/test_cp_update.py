"""``cp --update`` skips the files whose destination is up to date, and does not open them."""

import asyncio
import os
import stat
from types import SimpleNamespace

import pytest

import swarmcache
from swarmcache import aio
from swarmcache.client.connection.slot import Slot
from swarmcache.client.cp.tree import listing
from swarmcache.client.cp.updates import is_up_to_date
from swarmcache.commands import fast_parser
from tests.integration.cp.test_cp_checkpoints import append, cp, errors, save, visible

NO_DAEMON = "/nonexistent/daemon.sock"
SECOND_NS = 10**9


@pytest.fixture
def out(tmp_path):
    save(tmp_path / "out", 1)
    (tmp_path / "out/train.log").write_text("one\n")
    os.utime(tmp_path / "out/train.log", (1, 1))
    return tmp_path / "out"


@pytest.fixture
def synced(out, tmp_path):
    cp(out, tmp_path / "results")
    return tmp_path / "results"


@pytest.fixture
def opened(synced, monkeypatch):
    """The names of the regular files that are opened after the first sync."""
    names, os_open = set(), os.open

    def record(path, *arguments, **options):
        fd = os_open(path, *arguments, **options)
        if stat.S_ISREG(os.fstat(fd).st_mode):
            names.add(os.path.basename(os.fsdecode(path)))
        return fd

    monkeypatch.setattr(os, "open", record)
    return names


def test_a_sync_opens_only_what_has_changed(out, synced, opened):
    append(out / "train.log", b"two\n")

    assert errors(cp(f"{out}/.", synced, update=True)) == {}

    assert opened & {path.name for path in out.rglob("*")} == {"train.log"}
    assert visible(synced) == visible(out)


def test_each_of_several_quick_versions_of_one_size_arrives(out, synced):
    for version in range(1, 5):
        (out / "status").write_text(str(version))
        os.utime(out / "status", ns=(0, 1000 * SECOND_NS + version * SECOND_NS // 10))

        assert errors(cp(f"{out}/.", synced, update=True)) == {}
        assert (synced / "status").read_text() == str(version)


def test_an_unchanged_tree_needs_no_slot(out, synced, opened, monkeypatch):
    monkeypatch.setattr(Slot, "begin", pytest.fail)

    outcomes = cp(f"{out}/.", synced, update=True)

    assert [each for each in outcomes if each.error or each.notes or each.not_registered] == []
    assert (len(outcomes), opened) == (5, set())


def by_command(*options):
    def copy(source, destination):
        words = ["cp", *options, "--socket", NO_DAEMON, str(source), str(destination)]
        assert fast_parser.prepare("cp", fast_parser.parse(words))() == 0

    return copy


def by_api(source, destination):
    with swarmcache.Client(NO_DAEMON) as client:
        client.cp(source, destination, update=True)


def by_aio(source, destination):
    async def copy():
        async with aio.Client(NO_DAEMON) as client:
            await client.cp(source, destination, update=True)

    asyncio.run(copy())


def by_tree(source, destination):
    by_command("-r", "--update")(f"{source.parent}/.", destination)


@pytest.mark.parametrize("copy", [by_command("-u"), by_api, by_aio, by_tree])
@pytest.mark.parametrize(
    ("content", "later_ns", "is_skipped"),
    [("old", 0, True), ("old", SECOND_NS, True), ("old", -(10**6), False), ("o", SECOND_NS, False)],
)
def test_size_and_mtime_decide(tmp_path, copy, content, later_ns, is_skipped):
    source, target = tmp_path / "out/file", tmp_path / "results/file"
    for path, text, mtime_ns in [(source, "new", 0), (target, content, later_ns)]:
        path.parent.mkdir()
        path.write_text(text)
        os.utime(path, ns=(0, 1000 * SECOND_NS + 10**6 + mtime_ns))

    copy(source, target.parent)

    assert target.read_text() == (content if is_skipped else "new")


@pytest.mark.parametrize("step_ns", [1, 100, 1000, SECOND_NS])
def test_times_are_compared_at_the_resolution_of_the_destination(step_ns):
    def file(inode, time_ns):
        times = {"st_mtime_ns": time_ns, "st_ctime_ns": time_ns}
        return SimpleNamespace(st_mode=stat.S_IFREG, st_size=1, st_dev=1, st_ino=inode, **times)

    mtime_ns = 1_600_000_001_123_456_789
    there = file(2, mtime_ns // step_ns * step_ns)

    assert is_up_to_date(file(1, mtime_ns), there)
    assert not is_up_to_date(file(1, mtime_ns + step_ns), there)


def test_a_file_is_no_update_of_itself(out):
    assert "same file" in errors(cp(out / "latest", out / "latest", update=True))["latest"]


def test_a_marker_is_not_ahead_of_a_log_that_was_listed_as_up_to_date(out, synced, monkeypatch):
    (out / "DONE").write_text("one")
    capture = listing.capture

    def go_on(path, status):
        if path.endswith(b"DONE"):
            append(out / "train.log", b"two\n")
            (out / "DONE").write_text("two")
        return capture(path, status)

    monkeypatch.setattr(listing, "capture", go_on)

    assert errors(cp(f"{out}/.", synced, update=True)) == {}
    assert visible(synced) == visible(out)


def test_only_a_regular_file_is_up_to_date_and_only_with_another(tmp_path):
    (tmp_path / "file").write_text("four")
    (tmp_path / "link").symlink_to("four")
    for path in tmp_path.iterdir():
        os.utime(path, (1, 1), follow_symlinks=False)
    file, link = (tmp_path / "file").lstat(), (tmp_path / "link").lstat()

    assert not any(is_up_to_date(*pair) for pair in [(file, None), (file, link), (link, file)])
