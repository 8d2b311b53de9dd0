"""``cp`` overlaps the calls for small files, with the outcomes of copying one after another."""

import errno
import os
import resource
import threading
import time

import pytest

from swarmcache.engine.client import threads
from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.engine.client.files.exchanges import TINY_FILE_MAX_BYTES
from swarmcache.engine.wire.local import Slot, WriteSlot
from swarmcache.system.clock import now_s
from swarmcache.writeback import copy, file, pipeline
from swarmcache.writeback import dirty_pages as writeback
from swarmcache.writeback.copy import _GatheredProgress
from swarmcache.writeback.session import CopyProgress, Run
from swarmcache.writeback.target import TAKEN
from testbed.box import wait_until
from tests.support.overlap import LATENCY_S, Overlap
from tests.support.scripted_daemon import ScriptedDaemon
from tests.support.writeback.copies import errors, hidden, visible
from tests.support.writeback.files import fail

COUNT = 8
PATIENCE_S = 30
NO_DAEMON = b"/nonexistent/daemon.sock"

pytestmark = pytest.mark.usefixtures("overlapping")
both_forms = pytest.mark.parametrize("recursive", [False, True])


@pytest.fixture
def files(tmp_path):
    (tmp_path / "local").mkdir()
    paths = [tmp_path / "local" / str(number) for number in range(COUNT)]
    for path in paths:
        path.write_text(path.name)
    return paths


@pytest.fixture
def remote(tmp_path):
    (tmp_path / "remote").mkdir()
    return tmp_path / "remote"


def cp(sources, destination, socket=NO_DAEMON, **options):
    with BaseClient(socket) as client:
        return list(copy.copy_files(client, map(bytes, sources), bytes(destination), **options))


def before(monkeypatch, owner, name, action):
    """Call ``action`` with the arguments of each call of a function."""
    function = getattr(owner, name)

    def both(*arguments, **options):
        action(*arguments)
        return function(*arguments, **options)

    monkeypatch.setattr(owner, name, both)


def meeting(monkeypatch, owner, name):
    """Make the calls of a function fail unless one for each file is running at the same time."""
    calls = []
    barrier = threading.Barrier(COUNT, timeout=PATIENCE_S)
    before(monkeypatch, owner, name, lambda *_: calls.append(barrier.wait()))
    return calls


@pytest.mark.parametrize("form", ["list", "new directory", "existing directory"])
def test_all_small_files_are_written_and_verified_at_once(files, remote, monkeypatch, form):
    steps = [(os, "pwrite"), (os, "posix_fadvise")]
    calls = [meeting(monkeypatch, *step) for step in steps]
    sources = [files[0].parent] if form == "new directory" else files

    outcomes = cp(sources, remote, recursive=form != "list")

    assert [(each.source, each.error) for each in outcomes] == [(bytes(path), "") for path in files]
    assert list(map(len, calls)) == [COUNT] * len(steps)


@both_forms
def test_a_repeated_copy_compares_all_files_at_once(files, remote, monkeypatch, recursive):
    cp(files, remote)
    calls = meeting(monkeypatch, file.Target, "open")

    assert errors(cp(files, remote, recursive=recursive)) == {}
    assert len(calls) == COUNT


def test_gathered_progress_keeps_the_last_state_of_each_file_and_never_delays_a_wait():
    groups = []
    gathered = _GatheredProgress(groups.append, pause_s=3600)
    first, second = CopyProgress(0, b"a", 9, 1), CopyProgress(1, b"b", 9, 9)
    waiting = CopyProgress(2, b"c", 9, 0, waiting_for="nfs")

    gathered.add(first)
    first.done_bytes = 9
    for progress in (first, second, waiting):
        gathered.add(progress)

    assert groups == [[CopyProgress(0, b"a", 9, 1)], [first, second, waiting]]


def test_a_file_in_a_new_directory_is_not_looked_up_and_is_synced_once(files, remote, monkeypatch):
    overlap = Overlap().delay(monkeypatch, remote, "fsync", "fdatasync")
    paths = []
    for name in ("stat", "lstat"):
        before(monkeypatch, os, name, lambda path: paths.append(os.fsdecode(path)))

    cp([files[0].parent], remote, recursive=True, register=False)

    assert overlap.calls["fsync"] + overlap.calls["fdatasync"] == COUNT + 1
    assert {path for path in paths if os.path.basename(path) == "0"} == {str(files[0])}


@both_forms
def test_large_files_are_written_one_at_a_time(files, remote, monkeypatch, recursive):
    monkeypatch.setattr(writeback, "WINDOW_MIN_BYTES", writeback.WINDOW_MAX_BYTES)
    for path in files[1:3]:
        path.write_bytes(b"x" * (TINY_FILE_MAX_BYTES + 1))
    overlap = Overlap().delay(monkeypatch, remote, "pwrite")

    assert errors(cp(files[:3], remote, recursive=recursive)) == {}
    assert overlap.most == 1


def test_a_slow_server_gets_only_the_smallest_window_at_once(files, remote, monkeypatch):
    monkeypatch.setattr(writeback, "WINDOW_MIN_BYTES", 2)
    monkeypatch.setattr(writeback, "WINDOW_S", LATENCY_S)
    overlap = Overlap().delay(monkeypatch, remote, "pwrite")

    assert errors(cp(files, remote)) == {}
    assert overlap.most <= 2


@both_forms
def test_few_descriptors_are_enough(files, remote, monkeypatch, recursive):
    Overlap().delay(monkeypatch, remote, "pwrite")
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (len(os.listdir("/proc/self/fd")) + 10, limits[1]))
    try:
        outcomes = cp(files, remote, recursive=recursive)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)

    assert errors(outcomes) == {}


def test_all_files_wait_for_one_slot_and_one_says_so(files, remote, tmp_path):
    waiting, is_reported = [], threading.Event()

    def answer(asked):
        if isinstance(asked.request, WriteSlot):
            yield Slot(None, "nfs")
            assert is_reported.wait(PATIENCE_S)
            yield Slot(now_s() + PATIENCE_S, "nfs")

    def look(progress):
        if progress.waiting_for:
            waiting.append(os.listdir(remote))
            is_reported.set()

    tmp_path.chmod(0o700)
    with ScriptedDaemon(tmp_path, answer) as daemon:
        outcomes = cp(files, remote, bytes(daemon.path), register=False, on_progress=look)
        assert sum(isinstance(each.request, WriteSlot) for each in daemon.asked) == 1

    assert waiting == [[]]
    assert {(each.error, each.unsupervised) for each in outcomes} == {("", "")}


def test_two_file_servers_are_not_written_at_once(files, remote, monkeypatch):
    (remote / "other").mkdir()
    (remote / "1").symlink_to("other/1")
    monkeypatch.setattr(Run, "device_of", lambda _, directory: os.makedev(8, len(directory)))
    overlap = Overlap().delay(monkeypatch, remote, "pwrite")

    assert errors(cp(files[:2], remote)) == {}
    assert overlap.most == 1


def test_a_file_appears_without_waiting_for_the_sync_of_a_small_one(files, remote, monkeypatch):
    calls = meeting(monkeypatch, file, "sync_directory")

    cp([*files, remote / "the last, which is missing"], remote)

    assert len(calls) == COUNT


def test_a_marker_appears_only_after_the_sync_of_the_data_before_it(files, remote, monkeypatch):
    files[0].write_bytes(bytes(file.MARKER_MAX_BYTES + 1))
    events, has_marker_decided = [], threading.Event()

    def note_wait(position, step):
        if (position.index, step) == (1, pipeline.Step.DATA_SYNCED):
            has_marker_decided.set()

    def note_rename(_, name):
        events.append(name)
        if name == "1":
            has_marker_decided.set()

    def sync_late(_):
        assert has_marker_decided.wait(PATIENCE_S)
        events.append("sync")

    before(monkeypatch, pipeline.Position, "wait_for", note_wait)
    before(monkeypatch, os, "rename", note_rename)
    before(monkeypatch, file, "sync_directory", sync_late)

    assert errors(cp(files[:3], remote)) == {}

    assert events[:3] == ["0", "sync", "1"]


def test_a_list_appears_in_order_although_later_files_are_faster(files, remote, monkeypatch):
    monkeypatch.setattr(file, "MARKER_MAX_BYTES", 0)
    renamed = []
    before(monkeypatch, os, "pwrite", lambda _, data, __: time.sleep((COUNT - int(data)) / 100))
    before(monkeypatch, os, "rename", lambda _, name: renamed.append(name))

    cp(files, remote)

    assert renamed == [path.name for path in files]


def test_a_file_waits_for_an_earlier_copy_to_its_source_or_target(files, remote, tmp_path):
    (tmp_path / "1").write_text("of the same name")
    (tmp_path / "again").symlink_to(remote / "0")

    outcomes = cp([files[0], tmp_path / "again", files[1], tmp_path / "1"], remote)

    assert [each.error for each in outcomes] == ["", "", "", TAKEN]
    assert visible(remote) == {"0": b"0", "again": b"0", "1": b"1"}


def test_of_several_failures_in_a_tree_the_first_withholds_the_rest(files, remote, monkeypatch):
    monkeypatch.setattr(os, "pwrite", fail)
    meeting(monkeypatch, os, "pwrite")

    first, *others = cp(files, remote, recursive=True)

    assert (first.source, first.error[:12]) == (bytes(files[0]), "cannot write")
    assert {each.error for each in others} == {f"withheld, because '{files[0]}' was not copied"}
    assert os.listdir(remote) == []


@both_forms
def test_an_interruption_removes_all_temporary_files(files, remote, monkeypatch, recursive):
    monkeypatch.setattr(copy, "CLEANUP_S", PATIENCE_S)
    meeting(monkeypatch, os, "pwrite")

    with pytest.raises(ZeroDivisionError):
        cp(files, remote, recursive=recursive, on_progress=lambda _: 1 / 0)

    assert os.listdir(remote) == []


def test_no_file_appears_after_one_that_has_crashed(files, remote, monkeypatch):
    before(monkeypatch, os, "pwrite", lambda _, data, __: 1 / (int(data) - 2))

    with pytest.raises(ZeroDivisionError):
        cp(files, remote)

    assert sorted(os.listdir(remote)) == ["0", "1"]


def test_no_file_appears_after_one_that_has_timed_out(files, remote, monkeypatch):
    is_second_written = threading.Event()

    def outlast_the_deadline(first, *_):
        if first.outcome.source == bytes(files[0]):
            assert is_second_written.wait(PATIENCE_S)
            first._run.end_s = 0

    before(monkeypatch, file.FileCopy, "_finish", outlast_the_deadline)
    before(
        monkeypatch, file.FileCopy, "_wait_for_earlier_files", lambda *_: is_second_written.set()
    )

    outcomes = cp(files[:2], remote, timeout_s=99)

    assert [each.error for each in outcomes] == ["not done within 99 s"] * 2
    assert os.listdir(remote) == []


def test_a_hung_file_delays_no_earlier_outcome_and_no_later_file_appears(
    files, remote, monkeypatch
):
    answers = threading.Event()
    before(monkeypatch, os, "pwrite", lambda _, data, __: data == b"2" and answers.wait(PATIENCE_S))
    monkeypatch.setattr(copy, "CLEANUP_S", 0)
    outcomes = copy.copy_files(
        BaseClient(NO_DAEMON), map(bytes, files), bytes(remote), timeout_s=99
    )

    early = [next(outcomes), next(outcomes)]
    late = [outcomes.throw(threads.TimedOut("hung")), *outcomes]
    answers.set()
    wait_until(lambda: not hidden(remote), PATIENCE_S, "the removal of the temporary files")

    assert errors(early) == {}
    assert list(errors(late)) == [path.name for path in files[2:]]
    assert sorted(visible(remote)) == ["0", "1"]


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT])
def test_room_for_one_more_file_is_enough_to_replace_all(files, remote, monkeypatch, code):
    for path in files:
        (remote / path.name).write_text("old")
    all_created, first_tries = threading.Barrier(COUNT, timeout=PATIENCE_S), set()

    def check_room(_, data, __):
        is_crowded = len(hidden(remote)) > 1
        if int(data) not in first_tries:
            first_tries.add(int(data))
            all_created.wait()
            is_crowded = int(data) in (2, 5)
        if is_crowded:
            raise OSError(code, os.strerror(code))

    before(monkeypatch, os, "pwrite", check_room)

    outcomes = cp(files, remote)

    assert [(each.source, each.error) for each in outcomes] == [(bytes(path), "") for path in files]
    assert (visible(remote), hidden(remote)) == (visible(files[0].parent), [])


@pytest.mark.parametrize("form", ["new directory", "existing directory"])
def test_a_tree_goes_on_alone_with_one_outcome_for_each_source(files, remote, monkeypatch, form):
    local = files[0].parent
    (local / "4.link").symlink_to("4")
    expected = visible(local)
    os.mkfifo(local / "4.pipe")
    if form == "existing directory":
        (remote / "local").mkdir()
    is_last_written = threading.Event()

    def lack_room_once(_, data, __):
        if data == b"7":
            is_last_written.set()
        elif data == b"2" and not refusals:
            refusals.append(is_last_written.wait(PATIENCE_S))
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    refusals = []
    before(monkeypatch, os, "pwrite", lack_room_once)

    outcomes = cp([local], remote, recursive=True)

    assert (refusals, list(errors(outcomes))) == ([True], ["4.pipe"])
    assert [each.source for each in outcomes if not each.error] == list(map(bytes, files))
    assert visible(remote / "local") == expected


@both_forms
def test_the_slot_gets_a_thread_before_the_helpers(files, remote, tmp_path, monkeypatch, recursive):
    def refuse_beside_helpers(thread):
        if thread.name == "write slot" and not has_gone_on_alone:
            raise RuntimeError("can't start new thread")

    def answer(asked):
        if isinstance(asked.request, WriteSlot):
            yield Slot(now_s() + PATIENCE_S, "nfs")

    has_gone_on_alone = []
    before(monkeypatch, threading.Thread, "start", refuse_beside_helpers)
    before(monkeypatch, pipeline, "await_exiting_threads", lambda: has_gone_on_alone.append(True))

    tmp_path.chmod(0o700)
    with ScriptedDaemon(tmp_path, answer) as daemon:
        outcomes = cp(files, remote, bytes(daemon.path), recursive=recursive, register=False)

    assert [(each.error, each.unsupervised) for each in outcomes] == [("", "")] * COUNT
