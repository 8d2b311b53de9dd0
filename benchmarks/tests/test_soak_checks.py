"""The checks of the soak pass for a sound daemon, and fail for a faulty one."""

import os
import signal
import socket
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from benchmarks.cases.soak import descriptors, memory, users
from benchmarks.cases.soak.rounds import FAULT, outcome_of_failure
from swarmcache.system.service.buffers import new_shared_memory

OPENERS = {
    "files": lambda: os.open(__file__, os.O_RDONLY),
    "shared memory": lambda: new_shared_memory(1),
    "other sockets": lambda: socket.socket().detach(),
}
SITE = SimpleNamespace(tracker=object(), daemons=[object(), object()])
USER = users.User(SITE, node=1, uid=1, disturbed=True)


def counts_of_process_with(fds, data_ports=()):
    pipe = subprocess.PIPE
    with subprocess.Popen(["cat"], stdin=pipe, stdout=pipe, pass_fds=fds, bufsize=0) as process:
        process.stdin.write(b"started\n")
        process.stdout.readline()
        return descriptors.count_by_kind(process.pid, data_ports)


@pytest.mark.parametrize("kind", OPENERS)
def test_one_leaked_descriptor_misses_the_target(kind):
    at_start = counts_of_process_with([])
    leaked = OPENERS[kind]()
    idle = counts_of_process_with([leaked])
    os.close(leaked)

    assert descriptors.excess(idle, at_start) == {kind: 1}
    assert not descriptors.idle_figure(idle, at_start).met


@pytest.mark.parametrize(("beyond_the_pools", "met"), [(0, True), (1, False)])
def test_connections_to_peers_may_stay_up_to_the_size_of_the_pools(beyond_the_pools, met):
    with ExitStack() as stack:
        host, port = stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()
        connection = stack.enter_context(socket.create_connection((host, port)))
        count = descriptors.POOLED_MAX + beyond_the_pools
        fds = [stack.enter_context(connection.dup()).fileno() for _ in range(count)]
        idle = counts_of_process_with(fds, [port])

    assert descriptors.idle_figure(idle, counts_of_process_with([])).met is met


def test_further_files_are_named_with_whether_they_stay_open(tmp_path):
    index, brief = tmp_path / "index", tmp_path / "brief"
    with index.open("w"):
        at_start = descriptors.open_files(os.getpid())
        with index.open(), socket.socket():
            with brief.open("w"):
                idle = descriptors.open_files(os.getpid())
            later = descriptors.open_files(os.getpid())

    assert descriptors.files_table(at_start, idle, later).splitlines() == [
        f"closed later: {brief} (1 more than at the start)",
        f"stays open: {index} (1 more than at the start)",
    ]


def test_fewer_of_one_kind_do_not_hide_more_of_another():
    at_start = Counter({"files": 3, "other sockets": 3})

    assert not descriptors.idle_figure(Counter({"files": 4}), at_start).met


@pytest.mark.parametrize(
    ("action", "code", "victim", "outcome"),
    [
        (users.extract, 1, SITE.daemons[1], users.NOT_EXTRACTED),
        (users.extract, 1, SITE.daemons[0], FAULT),
        (users.extract, 1, SITE.tracker, FAULT),
        (users.extract, 1, None, FAULT),
        (users.get_files, 1, SITE.daemons[1], FAULT),
        (users.get_files, -signal.SIGKILL, USER, users.KILLED),
        (users.get_files, -signal.SIGKILL, SITE.tracker, FAULT),
    ],
)
def test_a_failure_is_excused_only_by_its_own_disturbance(action, code, victim, outcome):
    assert outcome_of_failure(action, USER, code, victim) == outcome


@pytest.mark.parametrize(
    ("growth", "met"),
    [
        ("leak = b'x' * SIZE", False),
        ("mapped = mmap.mmap(file.fileno(), SIZE, prot=mmap.PROT_READ); sum(mapped[::4096])", True),
    ],
    ids=["heap", "mapped file"],
)
def test_only_anonymous_memory_counts_as_growth(tmp_path, growth, met):
    size_bytes = 8 << 20
    (tmp_path / "file").write_bytes(b"x" * size_bytes)
    setup = f"import mmap; SIZE = {size_bytes}; file = open('file', 'rb')"
    program = f"{setup}; input('\\n'); {growth}; input('\\n')"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}

    readings_mib = []
    with subprocess.Popen([sys.executable, "-Ic", program], cwd=tmp_path, **pipes) as process:
        for _ in range(2):
            process.stdout.readline()
            readings_mib.append(memory.when_idle(process.pid, wait_s=0))
            process.stdin.write(b"\n")

    warm_mib, at_end_mib = readings_mib
    assert memory.idle_figure(at_end_mib, warm_mib).met is met
