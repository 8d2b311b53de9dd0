"""Tests of the box itself, on which the other cluster tests rely."""

from __future__ import annotations

import contextlib
import errno
import itertools
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from testbed.box import Box, Gate, Host, Process, require, setting_variables, wait_until
from testbed.box.bursts import Access, Burst, group_bursts, hosts_peak
from testbed.box.processes import process_state

pytestmark = pytest.mark.box

MIB = 1024 * 1024
RATE_MBIT = 200.0
TIMEOUT_S = 20.0
ATTEMPTS_MAX = 20

RECEIVER = """
import socket, sys, time
listener = socket.create_server(("", 9000))
print("listening", file=sys.stderr, flush=True)
connection, _ = listener.accept()
begin_s, size_bytes, buffer = time.monotonic(), 0, bytearray(1 << 18)
while length := connection.recv_into(buffer):
    size_bytes += length
    print("some came", file=sys.stderr, flush=True) if "-v" in sys.argv else None
print(size_bytes, time.monotonic() - begin_s)
"""
SENDER = """
import socket, sys
connection = socket.create_connection((sys.argv[1], 9000))
for _ in range(int(sys.argv[2]) >> 18):
    connection.sendall(bytes(1 << 18))
"""


@pytest.fixture(scope="module")
def box(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Box]:
    """A box shared by the tests that do not modify it."""
    require()
    with Box(hosts=3, rate_mbit=RATE_MBIT, directory=tmp_path_factory.mktemp("box")) as made:
        yield made


@pytest.fixture
def able() -> None:
    require()


@pytest.fixture
def real_time(able: None) -> Iterator[None]:
    """The test and its processes run before all others, so that their speed is the box's own.

    A nice value would count within one session only (autogroup), and each process has its own.
    """
    former = os.sched_getscheduler(0), os.sched_getparam(0)
    with suppress(PermissionError):  # as in a container; ``best_mbit`` then has to retry
        os.sched_setscheduler(0, os.SCHED_RR, os.sched_param(1))
    yield
    os.sched_setscheduler(0, *former)


def transfer_mbit(sender: Host, receiver: Host, size_bytes: int) -> float:
    """Payload rate of a bare TCP transfer in Mbit/s, from the first byte to the last."""
    receiving = receiver.start([sys.executable, "-c", RECEIVER])
    receiving.wait_for_stderr("listening", TIMEOUT_S)
    sender.run([sys.executable, "-c", SENDER, receiver.address, str(size_bytes)])
    assert receiving.wait(TIMEOUT_S) == 0
    received_bytes, duration_s = receiving.stdout.split()
    assert size_bytes == int(received_bytes)
    return size_bytes * 8e-6 / float(duration_s)


def best_mbit(measure: Callable[[], float], wanted_mbit: float) -> float:
    """The best rate of a few attempts, stopping once ``wanted_mbit`` is reached.

    Other load on the machine can only slow a transfer down.
    """
    measured: list[float] = []
    while len(measured) < ATTEMPTS_MAX and max(measured, default=0.0) < wanted_mbit:
        measured.append(measure())
    return max(measured)


def write_random(path: Path, size_bytes: int) -> bytes:
    data = os.urandom(size_bytes)
    path.write_bytes(data)
    return data


# Hosts


def test_a_host_has_a_name_processes_and_a_network_of_its_own(box: Box) -> None:
    node = box["node2"]
    assert node.run(["hostname"]).stdout == "node2\n"
    assert str(os.getpid()) not in node.run(["ls", "/proc"]).stdout.split()
    assert {"lo", "eth0"} == set(node.run(["ls", "/proc/sys/net/ipv4/neigh"]).stdout.split()) - {
        "default"
    }


def test_hosts_know_each_other_by_name(box: Box) -> None:
    for host in [*box.nodes, box.head, box.fs]:
        found = box.nodes[0].run(["getent", "hosts", host.name]).stdout.split()
        assert [host.address, host.name] == found


def test_a_disk_is_private_to_its_host_and_seen_from_outside_at_the_same_path(box: Box) -> None:
    first, second = box.nodes[:2]
    first.run(["sh", "-c", 'echo mine > "$0"/file', first.disk])
    assert (first.disk / "file").read_text() == "mine\n"
    assert not (second.disk / "file").exists()
    assert second.run(["ls", first.disk], check=False).returncode != 0
    (first.disk / "other").write_text("from outside")
    assert first.run(["cat", first.disk / "other"]).stdout == "from outside"


def test_a_disk_is_full_at_its_size(able: None, tmp_path: Path) -> None:
    with Box(hosts=1, directory=tmp_path, disk_mib=4) as box:
        with pytest.raises(OSError) as caught:
            (box.nodes[0].disk / "big").write_bytes(bytes(5 * MIB))
        assert caught.value.errno == errno.ENOSPC


def test_run_returns_output_and_reports_failures(box: Box) -> None:
    node = box.nodes[0]
    done = node.run(["sh", "-c", "echo $WORD; echo aside >&2"], env={"WORD": "a b"})
    assert (done.stdout, done.stderr, done.returncode) == ("a b\n", "aside\n", 0)
    with pytest.raises(ChildProcessError, match="no such luck"):
        node.run(["sh", "-c", "echo no such luck >&2; exit 3"])


def test_a_working_directory_is_that_of_the_host(box: Box) -> None:
    node = box.nodes[0]
    where = ["stat", "--file-system", "--format=%T", "."]
    assert node.run(where, directory=box.export).stdout == "fuseblk\n"
    assert node.run(where, directory=node.disk).stdout == "tmpfs\n"


def test_a_gate_blocks_processes_until_all_have_arrived(box: Box) -> None:
    with Gate(box.directory) as gate:
        held = [node.start(["sh", "-c", "echo runs"], gate=gate) for node in box.nodes]
        assert not any(process.stdout for process in held)
        gate.open(held)
        assert [process.wait(TIMEOUT_S) for process in held] == [0] * len(held)
        assert [process.stdout for process in held] == ["runs\n"] * len(held)


def test_run_kills_what_does_not_end_in_time(box: Box) -> None:
    node = box.nodes[0]
    with pytest.raises(TimeoutError, match="sleep"):
        node.run(["sh", "-c", "sleep 1000 & sleep 1001"], timeout_s=0.2)
    wait_until(lambda: "sleep" not in commands_of(node), TIMEOUT_S, "end of the sleepers")


def test_another_user_runs_our_interpreter_and_reads_what_it_may(box: Box) -> None:
    for name, mode in (("open", 0o644), ("closed", 0o600)):
        (box.export / name).write_text(name)
        (box.export / name).chmod(mode)
    read = "import os, sys; print(os.getuid(), open(sys.argv[1]).read())"
    node = box.nodes[0]
    done = node.run([sys.executable, "-c", read, box.export / "open"], uid=1234)
    assert done.stdout == "1234 open\n"
    with pytest.raises(ChildProcessError, match="PermissionError"):
        node.run([sys.executable, "-c", read, box.export / "closed"], uid=1234)


# Links


@pytest.mark.slow
@pytest.mark.parametrize("direction", ["up", "down"])
def test_a_link_carries_its_nominal_rate(real_time: None, tmp_path: Path, direction: str) -> None:
    with Box(hosts=2, rate_mbit=None, directory=tmp_path) as box:
        shaped, free = box.nodes
        sender, receiver = (shaped, free) if direction == "up" else (free, shaped)
        shaped.shape(
            up_mbit=RATE_MBIT if direction == "up" else None,
            down_mbit=RATE_MBIT if direction == "down" else None,
        )
        wanted_mbit = 0.90 * RATE_MBIT
        best = best_mbit(lambda: transfer_mbit(sender, receiver, 32 * MIB), wanted_mbit)
        assert wanted_mbit <= best <= 1.01 * RATE_MBIT


@pytest.mark.slow
def test_a_rate_can_be_changed_and_lifted(real_time: None, tmp_path: Path) -> None:
    with Box(hosts=2, rate_mbit=RATE_MBIT, directory=tmp_path) as box:
        sender, receiver = box.nodes
        sender.shape(up_mbit=50, down_mbit=None)
        assert 45 <= best_mbit(lambda: transfer_mbit(sender, receiver, 8 * MIB), 45) <= 51
        receiver.shape(up_mbit=None, down_mbit=None)
        sender.shape(up_mbit=None, down_mbit=None)
        lifted_mbit = 2 * RATE_MBIT
        assert (
            best_mbit(lambda: transfer_mbit(sender, receiver, 32 * MIB), lifted_mbit) >= lifted_mbit
        )


@pytest.mark.slow
def test_senders_share_the_rate_of_one_receiver(real_time: None, tmp_path: Path) -> None:
    receive = RECEIVER.replace('create_server(("", 9000))', 'create_server(("", int(sys.argv[1])))')
    send = SENDER.replace("9000", "int(sys.argv[3])")

    def together_mbit(receiver: Host, senders: list[Host]) -> float:
        ports = [str(9000 + number) for number in range(len(senders))]
        receiving = [receiver.start([sys.executable, "-c", receive, port]) for port in ports]
        for process in receiving:
            process.wait_for_stderr("listening", TIMEOUT_S)
        begin_s = time.monotonic()
        for sender, port in zip(senders, ports, strict=True):
            sender.start([sys.executable, "-c", send, receiver.address, str(16 * MIB), port])
        assert [process.wait(TIMEOUT_S) for process in receiving] == [0, 0, 0]
        # includes the start-up of three interpreters
        return 3 * 16 * MIB * 8e-6 / (time.monotonic() - begin_s)

    with Box(hosts=4, rate_mbit=RATE_MBIT, directory=tmp_path) as box:
        receiver, *senders = box.nodes
        best = best_mbit(lambda: together_mbit(receiver, senders), 0.85 * RATE_MBIT)
        assert 0.85 * RATE_MBIT <= best <= 1.01 * RATE_MBIT


def test_counters_count_payload_and_headers_at_both_ends(box: Box) -> None:
    sender, receiver = box.nodes[:2]
    sent_bytes, received_bytes = sender.bytes_sent(), receiver.bytes_received()
    answered_bytes, so_far_bytes = receiver.bytes_sent(), sender.bytes_sent_so_far()
    transfer_mbit(sender, receiver, 2 * MIB)
    # 66 of 1,514 bytes are Ethernet, IP and TCP headers; some packets are not full
    assert 1.04 <= (sender.bytes_sent() - sent_bytes) / (2 * MIB) <= 1.07
    assert 1.04 <= (receiver.bytes_received() - received_bytes) / (2 * MIB) <= 1.07
    assert receiver.bytes_sent() - answered_bytes <= 0.05 * 2 * MIB
    assert 1.00 <= (sender.bytes_sent_so_far() - so_far_bytes) / (2 * MIB) <= 1.07


# Faults


@pytest.mark.slow
def test_a_tcp_connection_survives_a_partition(able: None, tmp_path: Path) -> None:
    send = """
import socket, sys
connection = socket.create_connection((sys.argv[1], 9000))
for line in open(sys.argv[2]):
    connection.sendall(line.encode())
"""
    with Box(hosts=2, directory=tmp_path) as box:
        sender, receiver = box.nodes
        fifo = tmp_path / "words"
        os.mkfifo(fifo)
        receiving = receiver.start([sys.executable, "-c", RECEIVER, "-v"])
        receiving.wait_for_stderr("listening", TIMEOUT_S)
        sending = sender.start([sys.executable, "-c", send, receiver.address, fifo])
        with open(fifo, "w", buffering=1) as words:
            words.write("before\n")
            receiving.wait_for_stderr("some came", TIMEOUT_S)
            sender.cut_off()
            before_bytes = receiver.bytes_received()
            words.write("during\n")
            with pytest.raises(TimeoutError):
                wait_until(lambda: receiving.stderr.count("some came") > 1, 0.5, "a packet")
            assert before_bytes == receiver.bytes_received()
            sender.heal()
            wait_until(lambda: receiving.stderr.count("some came") > 1, TIMEOUT_S, "a packet")
        assert (sending.wait(TIMEOUT_S), receiving.wait(TIMEOUT_S)) == (0, 0)
        assert receiving.stdout.split()[0] == "14"


TALK = """
import socket, sys
socket.socket(socket.AF_INET, socket.SOCK_DGRAM).sendto(b"hello", (sys.argv[1], 9001))
"""
LISTEN = """
import socket, sys
endpoint = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
endpoint.bind(("", 9001))
print("bound", file=sys.stderr, flush=True)
endpoint.recv(9)
"""


@pytest.mark.parametrize("direction", ["up", "down"])
def test_a_partition_can_be_one_way(box: Box, direction: str) -> None:
    node, other = box.nodes[:2]
    transfer_mbit(node, other, 1 << 18)  # fills both ARP caches
    deaf, heard = (other, node) if direction == "up" else (node, other)
    ears = {host: host.start([sys.executable, "-c", LISTEN]) for host in (node, other)}
    for ear in ears.values():
        ear.wait_for_stderr("bound", TIMEOUT_S)
    node.cut_off(up=direction == "up", down=direction == "down")
    try:
        heard.run([sys.executable, "-c", TALK, deaf.address])
        deaf.run([sys.executable, "-c", TALK, heard.address])
        assert ears[heard].wait(TIMEOUT_S) == 0
        assert ears[deaf].returncode is None
    finally:
        node.heal()
    heard.run([sys.executable, "-c", TALK, deaf.address])
    assert ears[deaf].wait(TIMEOUT_S) == 0


def test_kill_ends_a_process_and_its_children(box: Box) -> None:
    node = box.nodes[0]
    process = node.start(["sh", "-c", "sleep 1002 & echo up >&2; wait"])
    process.wait_for_stderr("up", TIMEOUT_S)
    node.kill(process)
    assert process.returncode == -signal.SIGKILL
    wait_until(lambda: "sleep" not in commands_of(node), TIMEOUT_S, "end of the child")


def test_a_stopped_process_does_nothing_until_it_is_continued(box: Box, tmp_path: Path) -> None:
    node = box.nodes[0]
    fifo = box.directory / "words"
    os.mkfifo(fifo)
    process = node.start(["sh", "-c", 'read word < "$0"; echo got $word', fifo])
    wait_until(lambda: process_state(process.pid) == "S", TIMEOUT_S, "the reader to wait")
    node.stop(process)
    assert process_state(process.pid) == "T"
    writer = os.open(fifo, os.O_RDWR)
    os.write(writer, b"it\n")
    assert (process_state(process.pid), process.stdout) == ("T", "")
    node.cont(process)
    assert process.wait(TIMEOUT_S) == 0
    os.close(writer)
    assert process.stdout == "got it\n"


# The file server


def test_the_export_is_a_network_mount_at_the_same_path_on_every_node(box: Box) -> None:
    data = write_random(box.export / "same", MIB + 1)
    for node in box.nodes:
        node.run(["cp", box.export / "same", node.disk])
        assert data == (node.disk / "same").read_bytes()
        mounts = node.run(["cat", "/proc/self/mounts"]).stdout.splitlines()
        assert [f"fs:{box.export}", str(box.export), "fuse.sshfs"] in [
            line.split()[:3] for line in mounts
        ]


def test_a_node_sees_a_changed_file_immediately(box: Box) -> None:
    node, file = box.nodes[0], box.export / "growing"
    file.write_text("one")
    assert node.run(["cat", file]).stdout == "one"
    with open(file, "a") as appended:
        appended.write(" two")
    assert node.run(["stat", "-c", "%s", file]).stdout == "7\n"
    assert node.run(["cat", file]).stdout == "one two"
    (box.export / "new").write_text("another one")
    os.replace(box.export / "new", file)
    assert node.run(["cat", file]).stdout == "another one"


def test_the_access_log_has_every_read_and_its_host(box: Box) -> None:
    odd = box.export / os.fsdecode(b'a "b"\n\\\xff')
    begin_s = time.monotonic()
    for file, size_bytes in ((box.export / "plain", 3 * MIB + 5), (odd, 1)):
        write_random(file, size_bytes)
        box.nodes[1].run(["cp", file, box.nodes[1].disk])
        reads = box.file_server.reads(file)
        assert size_bytes == box.file_server.bytes_read(file)
        assert size_bytes == max(read.offset + read.length for read in reads)
        assert {"node2"} == {read.host for read in reads}
        assert all(begin_s <= read.asked_s <= read.answered_s <= time.monotonic() for read in reads)
        assert box.file_server.readers_peak(file) == 1


def test_the_access_log_has_every_write(box: Box) -> None:
    node, file = box.nodes[0], box.export / "written"
    data = write_random(node.disk / "source", 300_000)
    node.run(["cp", node.disk / "source", file])
    assert data == file.read_bytes()
    assert sum(write.length for write in box.file_server.writes(file)) == 300_000
    assert box.file_server.bytes_read(file) == 0


def test_the_access_log_distinguishes_concurrent_from_sequential_readers(box: Box) -> None:
    for name in ("at_once", "in_turn"):
        write_random(box.export / name, 4 * MIB)
    for node in box.nodes:
        node.run(["cp", box.export / "in_turn", "/run/copy"])
    assert box.file_server.readers_peak(box.export / "in_turn") == 1
    copies = [node.start(["cp", box.export / "at_once", "/run/copy"]) for node in box.nodes]
    assert [copy.wait(TIMEOUT_S) for copy in copies] == [0, 0, 0]
    assert box.file_server.readers_peak(box.export / "at_once") == 3


@pytest.mark.slow
def test_one_reader_gets_the_whole_link_of_the_file_server(real_time: None, tmp_path: Path) -> None:
    def copy_mbit() -> float:
        # A new file each time, to avoid the node's page cache.
        file = box.export / f"big{next(numbers)}"
        write_random(file, 32 * MIB)
        sent_bytes = box.fs.bytes_sent()
        begin_s = time.monotonic()
        box.nodes[0].run(["cp", file, box.nodes[0].disk])
        duration_s = time.monotonic() - begin_s
        assert 1.04 <= (box.fs.bytes_sent() - sent_bytes) / (32 * MIB) <= 1.06
        return 32 * MIB * 8e-6 / duration_s

    numbers = itertools.count()
    wanted_mbit = 0.85 * RATE_MBIT  # includes the start-up of cp
    with Box(hosts=1, rate_mbit=RATE_MBIT, directory=tmp_path) as box:
        assert best_mbit(copy_mbit, wanted_mbit) >= wanted_mbit


def test_nodes_distinguish_successive_versions_from_put(box: Box) -> None:
    node = box.nodes[0]
    seen = set()
    for data in (b"first", b"other", b"third"):
        file = box.put("versions", data)
        assert node.run(["cat", file]).stdout == data.decode()
        seen.add(node.run(["stat", "-c", "%s %.9Y", file]).stdout)
        assert file.stat().st_mtime_ns % 1_000_000_000 == 0
    assert len(seen) == 3


# Bursts, without a box


def read_at(asked_s: float, offset_kib: int, host: str = "node1") -> Access:
    return Access(asked_s, asked_s + 0.01, host, "file", offset_kib * 1024, 128 * 1024)


def ends(bursts: list[Burst]) -> list[tuple[float, float]]:
    return [(burst.begin_s, round(burst.end_s, 3)) for burst in bursts]


def test_a_burst_tolerates_reordered_reads() -> None:
    reads = [read_at(0.00, 0), read_at(0.01, 256), read_at(0.02, 128), read_at(0.03, 384)]
    assert ends(group_bursts(reads, pause_s=0.1)) == [(0.0, 0.04)]


def test_a_pause_ends_a_burst() -> None:
    reads = [read_at(0.0, 0), read_at(5.0, 128)]
    assert ends(group_bursts(reads, pause_s=0.1)) == [(0.0, 0.01), (5.0, 5.01)]


def test_a_seek_starts_a_new_burst() -> None:
    reads = [read_at(0.0, 0), read_at(0.02, 8192), read_at(0.04, 128)]
    assert ends(group_bursts(reads, pause_s=0.1)) == [(0.0, 0.05), (0.02, 0.03)]


def test_the_peak_counts_hosts_that_read_at_one_instant() -> None:
    def burst(host: str, begin_s: float, end_s: float) -> Burst:
        return Burst(host, "file", begin_s, end_s, 0)

    assert hosts_peak([]) == 0
    assert hosts_peak([burst("node1", 0, 2), burst("node1", 1, 3), burst("node2", 4, 5)]) == 1
    assert hosts_peak([burst("node1", 0, 2), burst("node2", 1, 3), burst("node3", 2.5, 4)]) == 2
    assert hosts_peak([burst("node1", 0, 1), burst("node2", 1, 2)]) == 2


def test_settings_become_environment_variables() -> None:
    assert setting_variables({"file_servers.default.slots_max": 2}) == {
        "SWARMCACHE_FILE_SERVERS__DEFAULT__SLOTS_MAX": "2"
    }


# Teardown


def commands_of(host: Host) -> list[str]:
    return host.run(["ps", "-eo", "comm="]).stdout.split()


def namespaces_alive() -> set[str]:
    """Identities of the network namespaces that have a process."""
    found = set()
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError, PermissionError):
                found.add(os.readlink(entry / "ns" / "net"))
    return found


@pytest.fixture
def namespace_of():
    """Keeps each namespace open, or the kernel would reuse its number for another test's host."""
    with contextlib.ExitStack() as stack:

        def identity(pid):
            path = Path(f"/proc/{pid}/ns/net")
            stack.enter_context(path.open("rb"))
            return os.readlink(path)

        yield identity


def mounts_without_other_tests(tmp_path):
    """Concurrent tests mount file systems in their own temporary directories."""
    temporary = (f"{tempfile.gettempdir()}/", "/var/tmp/")
    return [
        line
        for line in Path("/proc/self/mounts").read_text().splitlines()
        if Path(point := line.split()[1]).is_relative_to(tmp_path)
        or tmp_path.is_relative_to(point)
        or not point.startswith(temporary)
    ]


def test_nothing_is_left_after_a_failure(able, tmp_path, namespace_of):
    mounts = mounts_without_other_tests(tmp_path)
    processes: list[Process] = []
    with (
        pytest.raises(RuntimeError, match="test has failed"),
        Box(hosts=2, directory=tmp_path) as box,
    ):
        node = box.nodes[0]
        own = {namespace_of(host.keeper.pid) for host in [*box.nodes, box.fs]}
        assert own <= namespaces_alive()
        stopped = node.start(["sleep", "1003"])
        node.stop(stopped)
        detached = node.start(["setsid", "-f", "sh", "-c", "trap '' TERM HUP; sleep 1004"])
        reader = node.start(["tail", "-f", box.export / "missing", "--retry"])
        box.fs.cut_off()
        processes += [stopped, detached, reader, box.file_server.process]
        raise RuntimeError("test has failed")
    assert all(process.returncode is not None for process in processes)
    assert not own & namespaces_alive()
    assert mounts == mounts_without_other_tests(tmp_path)


def test_nothing_is_left_after_the_test_run_was_killed(able, tmp_path, namespace_of):
    program = """
import sys
from pathlib import Path
from testbed.box import Box
with Box(hosts=2, directory=Path(sys.argv[1])) as box:
    box.nodes[0].start(["setsid", "-f", "sleep", "1005"]).wait(9)
    hosts = [*box.nodes, box.head, box.fs]
    print(*(host.keeper.pid for host in hosts), flush=True)
    sys.stdin.read()
"""
    with subprocess.Popen(
        [sys.executable, "-c", program, tmp_path],
        cwd=Path(__file__).parents[2],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as run:
        assert run.stdout is not None
        own = set(map(namespace_of, run.stdout.readline().decode().split()))
        assert own and own <= namespaces_alive()
        run.kill()
    wait_until(lambda: not own & namespaces_alive(), TIMEOUT_S, "end of all hosts")


def test_concurrent_boxes_are_isolated(able: None, tmp_path: Path) -> None:
    (tmp_path / "a").mkdir()
    (tmp_path / "b").mkdir()
    with (
        Box(hosts=1, directory=tmp_path / "a") as first,
        Box(hosts=1, directory=tmp_path / "b") as second,
    ):
        listening = first.nodes[0].start([sys.executable, "-c", RECEIVER])
        listening.wait_for_stderr("listening", TIMEOUT_S)
        assert first.nodes[0].address == second.nodes[0].address
        with pytest.raises(ChildProcessError, match="ConnectionRefusedError"):
            second.head.run([sys.executable, "-c", SENDER, first.nodes[0].address, "0"])
        (first.export / "file").write_text("first")
        assert second.nodes[0].run(["ls", second.export / "file"], check=False).returncode != 0


def test_without_root_the_reason_is_named(box: Box) -> None:
    program = "from testbed.box import missing; print(missing())"
    repository = Path(__file__).parents[2]
    done = box.nodes[0].run([sys.executable, "-c", program], uid=1234, directory=repository)
    assert done.stdout == "['not root']\n"


@pytest.mark.slow
def test_eight_nodes_are_set_up_within_five_seconds(real_time: None, tmp_path: Path) -> None:
    begin_s = time.monotonic()
    with Box(hosts=8, directory=tmp_path):
        assert time.monotonic() - begin_s <= 5.0
