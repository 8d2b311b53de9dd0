"""``cp --update`` skips the files whose destination is up to date, and does not open them."""

import asyncio
import mmap
import os
import shutil
import stat
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

import swarmcache
from swarmcache import aio
from swarmcache.engine.client.slot import HeldSlot
from swarmcache.engine.commands import fast_parser
from swarmcache.writeback.file import FileCopy
from swarmcache.writeback.target import TAKEN
from swarmcache.writeback.tree import copy as tree_copy
from swarmcache.writeback.tree import listing
from swarmcache.writeback.tree.publishing import is_unfinished_copy
from swarmcache.writeback.updates import NEWER, earlier_mtime_ns, is_up_to_date
from tests.support.writeback.copies import append, cp, errors, hidden, once_at, save, visible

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
    monkeypatch.setattr(HeldSlot, "begin", pytest.fail)

    outcomes = cp(f"{out}/.", synced, update=True)

    assert [each for each in outcomes if each.error or each.notes or each.not_registered] == []
    assert opened == set()


def after_finding_targets(monkeypatch, action):
    find_targets = tree_copy.find_targets
    monkeypatch.setattr(tree_copy, "find_targets", lambda tops: (find_targets(tops), action())[0])


def test_files_that_are_up_to_date_get_no_entry_beside_a_job_that_logs(out, synced, monkeypatch):
    append(out / "train.log", b"two\n")
    examined, examine = set(), listing._examine

    def record(modes, entry):
        examined.add(os.path.basename(entry.paths.source))
        return examine(modes, entry)

    def go_on():
        append(out / "train.log", b"three\n")
        (out / "late").touch()

    monkeypatch.setattr(listing, "_examine", record)
    outcomes = cp(f"{out}/.", synced, update=True, on_progress=once_at(b"train.log", go_on))

    assert [(each.source, each.error) for each in outcomes] == [(b"%s/./train.log" % out, "")]
    assert examined == {b".", b"step1", b"shards", b"best", b"train.log", b"late"}


@pytest.mark.parametrize("moment", ["before their turn", "after their turn"])
def test_a_save_over_shards_that_were_up_to_date_arrives_whole_or_not_at_all(
    out, tmp_path, monkeypatch, pauses, moment
):
    shards = [out / f"model-{number}.pt" for number in range(3)]
    for shard in shards:
        put(shard, "1" * 5000, 1000)
    cp(out, results := tmp_path / "results")
    put(shards[0], "2" * 5000, 2000)

    def finish_save(*_):
        for shard in shards[1:]:
            shard.write_text("2" * 5000)
            os.utime(shard, (0, 2000))

    if moment == "before their turn":
        cp(f"{out}/.", results, update=True, on_progress=once_at(b"model-0.pt", finish_save))
    else:
        monkeypatch.setattr(tree_copy, "wait_for_writers", finish_save)
        cp(f"{out}/.", results, update=True)

    versions = {(results / shard.name).read_text()[0] for shard in shards}
    assert versions == {"2" if moment == "before their turn" else "1"}


def test_a_directory_that_vanishes_at_the_destination_is_copied_whole(out, synced, monkeypatch):
    after_finding_targets(monkeypatch, lambda: shutil.rmtree(synced / "step1"))

    assert errors(cp(f"{out}/.", synced, update=True)) == {}
    assert visible(synced) == visible(out)


def test_a_file_that_is_up_to_date_keeps_its_destination_from_another_source(out, synced, tmp_path):
    put(tmp_path / "other/train.log", "newer", 2000)

    outcomes = cp(f"{out}/.", f"{tmp_path}/other/.", synced, update=True)

    assert errors(outcomes) == {"train.log": TAKEN}
    assert (synced / "train.log").read_text() == "one\n"


def test_the_names_of_files_that_are_up_to_date_still_tell_a_run(tmp_path, monkeypatch):
    put(tmp_path / "bert_epoch3/last.ckpt", "weights", 1000)
    cp(tmp_path / "bert_epoch3", tmp_path / "results")
    listings, list_consistently = [], tree_copy.list_consistently

    def record(*arguments):
        listings.append(list_consistently(*arguments))
        return listings[-1]

    monkeypatch.setattr(tree_copy, "list_consistently", record)
    cp(f"{tmp_path}/bert_epoch3/.", tmp_path / "results", update=True)

    ((top,),) = listings
    assert (top.is_checkpoint, top.may_be_checkpoint) == (False, True)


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
    [
        ("old", 0, True),
        ("old", SECOND_NS, True),
        ("old", -(10**6), False),
        ("o", 10**6, True),
        ("longer", 10**6, True),
        ("o", 0, False),
    ],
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


def put(path, text, mtime_s, *, is_link=False):
    path.parent.mkdir(exist_ok=True)
    path.unlink(missing_ok=True)
    (path.symlink_to if is_link else path.write_text)(text)
    os.utime(path, (0, mtime_s), follow_symlinks=False)


def notes(outcomes):
    return [note for each in outcomes for note in each.notes]


@pytest.mark.parametrize("name", [".", "latest"])
@pytest.mark.parametrize(("text", "expected"), [("step9", []), ("step10", [NEWER])])
def test_a_newer_file_of_another_size_gets_a_note(out, synced, name, text, expected):
    (synced / "latest").write_text(text)

    assert notes(cp(f"{out}/{name}", synced, update=True)) == expected


@pytest.mark.parametrize("name", [".", "latest"])
def test_a_file_that_is_overwritten_after_its_read_arrives_next(out, synced, name, monkeypatch):
    put(out / "latest", "step2", 2000)
    with monkeypatch.context() as patch:
        patch.setattr(FileCopy, "_set_permissions", lambda *_: (out / "latest").write_text("step3"))
        cp(f"{out}/{name}", synced, update=True)

    cp(f"{out}/{name}", synced, update=True)

    assert (synced / "latest").read_text() == "step3"


@pytest.mark.parametrize("text", ["v3", "v300"])
@pytest.mark.parametrize("directory", ["step1", "new"])
@pytest.mark.parametrize(("name", "moment"), [(".", b"/a"), (".", b"/z"), ("{}/a", b"/a")])
def test_a_slow_sync_does_not_undo_a_later_one(
    out, synced, monkeypatch, text, directory, name, moment
):
    monkeypatch.setattr("swarmcache.system.side_by_side.CALLS_MAX", 1)
    for file in "az":
        put(out / directory / file, "v2", 2000)
    result = synced / directory / "a" if name == "." else synced / "a"
    overtake = once_at(moment, lambda: put(result, text, 3000))

    outcomes = cp(f"{out}/{name.format(directory)}", synced, update=True, on_progress=overtake)

    assert (errors(outcomes), hidden(synced)) == ({}, [])
    assert (result.read_text(), result.stat().st_mtime) == (text, 3000)
    assert notes(outcomes) == ([] if text == "v3" else [NEWER])


@pytest.mark.parametrize("step_ns", [1, pytest.param(SECOND_NS, marks=pytest.mark.slow)])
def test_a_moved_mtime_does_not_hide_the_next_version(out, synced, step_ns):
    (out / "latest").write_text("step2")
    (synced / "latest").write_text("other")
    former_ns = (synced / "latest").stat().st_mtime_ns // step_ns * step_ns
    os.utime(synced / "latest", ns=(0, former_ns))
    cp(f"{out}/.", synced)
    assert (synced / "latest").stat().st_mtime_ns >= former_ns + step_ns

    append(out / "latest", b"0")
    cp(f"{out}/.", synced, update=True)

    assert (synced / "latest").read_text() == "step20"


@pytest.mark.parametrize(
    ("link_s", "end_s", "stays"), [(3000, 3000, True), (3000, 1, False), (1000, 3000, False)]
)
def test_a_link_stays_if_it_is_newer_and_leads_to_something_newer(
    out, synced, link_s, end_s, stays
):
    put(out / "best", "step1", 2000, is_link=True)
    put(synced / "other", "other", end_s)
    put(synced / "best", "other", link_s, is_link=True)

    outcomes = cp(f"{out}/.", synced, update=True)

    assert os.readlink(synced / "best") == ("other" if stays else "step1")
    assert notes(outcomes) == [NEWER] * stays


@pytest.mark.parametrize(("later_s", "stays"), [(1, True), (-1, False)])
def test_between_a_file_and_a_link_the_newer_stays(out, synced, later_s, stays):
    put(out / "best", "step1", 2000, is_link=True)
    put(synced / "best", "theirs", 2000 + later_s)
    put(out / "latest", "ours", 2000)
    put(synced / "latest", "best", 1, is_link=True)

    assert errors(cp(f"{out}/.", synced, update=True)) == {}

    assert (synced / "best").is_symlink() != stays
    assert (synced / "latest").is_symlink() == stays


def test_a_link_that_moved_during_the_last_sync_arrives(out, synced):
    save(out, 2)
    put(out / "best", "step2", 2000, is_link=True)
    os.utime(synced / "step1")  # that sync has added a file

    assert notes(cp(f"{out}/.", synced, update=True)) == []
    assert os.readlink(synced / "best") == "step2"


@pytest.mark.parametrize(
    ("our_end_s", "their_end_s", "its_source_s", "make", "stays"),
    [
        (1000, 1500, None, Path.mkdir, True),
        (1000, 1500, 500, Path.mkdir, False),
        (1000, 1500, 500, Path.touch, True),
        (1000, None, None, Path.touch, False),
        (None, 1500, None, Path.touch, False),
        (None, 2500, None, Path.touch, True),
    ],
)
def test_the_age_of_what_two_links_lead_to(
    out, synced, our_end_s, their_end_s, its_source_s, make, stays
):
    """An end without a time is missing."""
    ends = {out / "ours": our_end_s, synced / "theirs": their_end_s, out / "theirs": its_source_s}
    for link, mtime_s in ends.items():
        if mtime_s:
            make(end := out.with_name(str(mtime_s)))
            os.utime(end, (0, mtime_s))
            put(link, end, 5000 if link.parent == synced else 4000, is_link=True)
    put(out / "best", "ours", 2000, is_link=True)
    put(synced / "best", "theirs", 3000, is_link=True)

    assert errors(cp(f"{out}/.", synced, update=True)) == {}
    assert os.readlink(synced / "best") == ("theirs" if stays else "ours")


def test_a_named_link_has_the_age_of_a_source_in_another_directory(out, synced, tmp_path):
    put(link := tmp_path / "links/best", out / "latest", 2000, is_link=True)
    put(synced / "other", "other", 1500)
    put(synced / "best", "other", 3000, is_link=True)

    assert notes(cp(link, out / "latest", synced, update=True)) == [NEWER]


@pytest.mark.parametrize("make", [lambda _, new: new.mkdir(), cp])
def test_an_incomplete_update_marks_a_destination_that_appears_meanwhile(out, tmp_path, make):
    os.mkfifo(out / "pipe")
    appear = once_at(b"latest", lambda: make(out, tmp_path / "new"))

    assert set(errors(cp(out, tmp_path / "new", update=True, on_progress=appear))) == {"pipe"}
    assert is_unfinished_copy(bytes(tmp_path / "new"), bytes(out))


@pytest.mark.parametrize("update", [True, False])
@pytest.mark.parametrize("name", [".", "array"])
def test_each_sync_delivers_what_was_written_through_a_mapping(tmp_path, name, update):
    (out := tmp_path / "out").mkdir()
    (results := tmp_path / "results").mkdir()
    (out / "array").write_bytes(bytes(8))
    mtimes = set()

    with (out / "array").open("r+b") as file, mmap.mmap(file.fileno(), 0) as array:
        for step in range(1, 4):
            array[0] = step
            os.utime(out / "array", (1000, 1000))  # the kernel may leave the mtime as it is
            assert errors(cp(f"{out}/{name}", results, update=update)) == {}
            assert (results / "array").read_bytes()[0] == step
            mtimes.add((results / "array").stat().st_mtime_ns)
        array[0] = 9
        os.utime(out / "array", (1000, 1000))
    cp(f"{out}/{name}", results, update=True)

    assert (results / "array").read_bytes()[0] == 9
    assert (results / "array").stat().st_mtime == 1000
    assert len(mtimes) == 3, "or a cache could take one state for another"


@given(st.integers(10**12, 10**19), st.sampled_from([1, 100, 10**3, 10**6, 10**9]))
def test_a_copy_of_an_open_file_is_never_up_to_date_at_any_resolution(mtime_ns, step_ns):
    def status(inode, time_ns, ctime_ns):
        times = {"st_mtime_ns": time_ns, "st_ctime_ns": ctime_ns}
        return SimpleNamespace(st_mode=stat.S_IFREG, st_size=1, st_dev=1, st_ino=inode, **times)

    source, former = status(1, mtime_ns, mtime_ns), None
    for _ in range(20):
        earlier_ns = earlier_mtime_ns(source, status(2, 7 * step_ns, 7 * step_ns), former)
        copy = status(2, earlier_ns // step_ns * step_ns, SECOND_NS)

        assert not is_up_to_date(source, copy)
        assert copy.st_mtime_ns < (former or source).st_mtime_ns
        former = copy


@pytest.mark.parametrize(("resolution_ns", "step_ns"), [(1, 10**6), (10**6, SECOND_NS)])
@pytest.mark.parametrize(
    ("former_size", "former_steps", "steps"), [(1, 5, 5), (1, 60, 60), (1, 61, 0), (2, 5, 0)]
)
def test_a_copy_of_an_open_file_lags_only_behind_a_recent_copy_of_its_size(
    resolution_ns, step_ns, former_size, former_steps, steps
):
    mtime_ns = 1000 * SECOND_NS
    source = SimpleNamespace(st_size=1, st_mtime_ns=mtime_ns)
    copy = SimpleNamespace(st_mtime_ns=7 * resolution_ns, st_ctime_ns=7 * resolution_ns)
    former = SimpleNamespace(st_size=former_size, st_mtime_ns=mtime_ns - former_steps * step_ns)

    assert earlier_mtime_ns(source, copy, former) == mtime_ns - steps * step_ns - 1
