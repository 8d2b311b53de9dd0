"""The daemon's reads of processes that are stuck in the kernel."""

import errno
import os
import subprocess
import threading
from contextlib import ExitStack, closing
from types import SimpleNamespace

import pytest

from swarmcache.system import procfs
from swarmcache.system.files.process_scan import scan_processes
from swarmcache.system.service import process_reader
from swarmcache.system.service.process_reader import ProcessReader
from testbed.box import wait_until
from tests.support.users import OWN_NAME


@pytest.fixture
def node(monkeypatch, tmp_path):
    """Three processes with an open file. The reads of those in ``stuck`` wait for ``released``."""
    node = SimpleNamespace(stuck=set(), waiting=[], released=threading.Event())
    read_file, limit_s = procfs.read_file, ProcessReader._limit_s

    def read(path):
        _, _, pid, name = f"{path}/".split("/")[:4]
        if name in ("maps", "environ", "cmdline") and int(pid) in node.stuck:
            node.waiting.append(int(pid))
            node.released.wait(60)
        return read_file(path)

    def short_only_if_stuck(reader, pid, uid):
        limit_s(reader, pid, uid)
        return 0.02 if pid in node.stuck else 60

    def submit(*arguments):
        """A loaded machine may not start a read within the short limit."""
        future = real_submit(*arguments)
        wait_until(lambda: future.running() or future.done(), 60, "the start of a read")
        return future

    with ExitStack() as stack:
        node.file, node.pids = tmp_path / "open", []
        output = stack.enter_context(node.file.open("wb"))
        for _ in range(3):
            cat = subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=output, env={"A": "mark"})
            node.pids.append(stack.enter_context(cat).pid)
            wait_until(lambda: procfs.read_process(node.pids[-1]).environ.get("A"), 60, "cat")

        node.reader = stack.enter_context(closing(ProcessReader()))
        real_submit = node.reader._threads.submit
        monkeypatch.setattr(node.reader._threads, "submit", submit)
        monkeypatch.setattr(ProcessReader, "_limit_s", short_only_if_stuck)
        monkeypatch.setattr(process_reader, "STALL_S", 0.05)
        monkeypatch.setattr(procfs, "read_file", read)
        monkeypatch.setattr(procfs, "process_ids", lambda: node.pids)
        stack.enter_context(procfs.reading_memory_with(node.reader))
        stack.callback(node.released.set)
        yield node


def test_a_scan_goes_on_without_a_stuck_process_but_counts_its_descriptors(node):
    node.stuck.update(node.pids)

    scan = scan_processes(set(), naming=b"mark")

    assert bytes(node.file) in scan.paths
    assert not scan.mapped and not scan.words


def test_a_stuck_process_is_read_and_logged_once_and_counts_again_when_it_goes_on(node, caplog):
    pid, other, _ = node.pids
    node.stuck.add(pid)

    for _ in range(2):
        assert scan_processes(set(), naming=b"mark").pids[b"A=mark"] == other
        assert procfs.read_process(pid).is_stuck

    (stuck,) = node.reader.stuck()
    assert stuck[:4] == (pid, os.geteuid(), OWN_NAME, "cat")
    wait_until(lambda: len(node.waiting) > 1, 60, "the reads of the pass and of its caller")
    assert node.waiting == [pid] * 2
    assert caplog.text.count(f"process {pid} ('cat') of {OWN_NAME} is stuck") == 1

    node.stuck.clear()
    node.released.set()
    wait_until(lambda: not node.reader.stuck(), 60, "the end of the read")
    node.pids = [pid]
    scan = scan_processes(set(), naming=b"mark")
    assert scan.mapped and scan.words == {b"A=mark"}


def test_the_stuck_processes_of_one_user_keep_a_bounded_number_of_threads(node, monkeypatch):
    monkeypatch.setattr(process_reader, "STUCK_PER_USER_MAX", 2)
    monkeypatch.setattr(procfs, "owner_of", lambda pid: 2 if pid == os.getpid() else 1)
    node.stuck.update(node.pids)

    assert all(procfs.read_process(pid).is_stuck for pid in node.pids)

    assert [each.pid for each in node.reader.stuck()] == sorted(node.pids[:2])
    assert not procfs.read_process(os.getpid()).is_stuck


def test_a_pass_over_processes_that_answer_changes_threads_once(node, monkeypatch):
    monkeypatch.setattr(process_reader, "STALL_S", 60)
    calls, submit = [], node.reader._threads.submit
    monkeypatch.setattr(node.reader._threads, "submit", lambda *it: calls.append(it) or submit(*it))

    assert scan_processes(set(), naming=b"mark").words == {b"A=mark"}
    assert len(calls) == 1


def test_a_scan_reads_nothing_of_a_process_that_it_may_not_inspect(node, monkeypatch):
    hidden, *others = node.pids
    examined, readlink, rest_mark = [], os.readlink, procfs.rest_mark

    def refusing(path, **options):
        if os.fsdecode(path).startswith(f"/proc/{hidden}/"):
            raise PermissionError(errno.EACCES, "hidden")
        return readlink(path, **options)

    monkeypatch.setattr(os, "readlink", refusing)
    monkeypatch.setattr(procfs, "rest_mark", lambda it: examined.append(it) or rest_mark(it))

    scan_processes(set())

    assert set(examined) == {f"/proc/{pid}" for pid in others}


def test_an_error_in_a_pass_reaches_its_caller(node):
    with pytest.raises(ZeroDivisionError):
        procfs.examine_each(lambda pid: 1 / pid, [1, 0, 2])


def test_the_results_before_the_end_of_a_pass_stay_when_the_next_begins():
    caller = threading.current_thread()

    def examine(pid):
        if pid == 1 and threading.current_thread() is not caller:
            raise OSError("ends the first pass")
        return pid

    with closing(ProcessReader()) as reader:
        assert reader.examine_each(examine, [1, 2]) == [1, 2]


def test_a_process_that_has_ended_is_not_read():
    with closing(ProcessReader()) as reader, pytest.raises(ProcessLookupError):
        reader.read(1 << 30, "cmdline")


def test_other_programs_than_the_daemon_read_processes_without_a_thread(monkeypatch):
    with closing(ProcessReader()) as reader, procfs.reading_memory_with(reader):
        pass
    monkeypatch.delattr(threading.Thread, "start")

    assert not procfs.read_process(os.getpid()).is_stuck
    assert list(procfs.mapped_files("/proc/self"))
