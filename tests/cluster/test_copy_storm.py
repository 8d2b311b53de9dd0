"""Many concurrent ``cp`` and ``get`` commands against one file server with four slots.

The assertions use the file server's log of reads and writes.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from random import Random

import msgspec
import pytest
from blake3 import blake3

from swarmcache.engine.client.files.exchanges import TINY_FILE_MAX_BYTES
from swarmcache.values.locations import COPY_PREFIX
from testbed.box import REPOSITORY, Box, Cluster, Host, Process
from tests.support.copy_clients import IN_MIDDLE, IN_QUEUE, Ended, Plan
from tests.support.swarm_helpers import Swarm, digest_of

pytestmark = [pytest.mark.box, pytest.mark.slow]

# COPY_STORM=200 is the full test: 200 cp, of which 12 to 20 are killed, and 200 get.
FILES = int(os.environ.get("COPY_STORM", "16"))
NODES = 4
# By index among a node's clients. The cp commands have the even indexes.
DIES = {4: IN_QUEUE, 2: IN_MIDDLE}
if FILES > 16:
    DIES |= {20: IN_QUEUE, 50: IN_MIDDLE, 80: IN_MIDDLE}
SLOTS_MAX = 4
SIZE_BYTES_MAX = 2 << 20
# Slow enough that each client overlaps with the next.
FILE_SERVER_MBIT = 50.0
STORM_S_MAX = 110.0 if FILES <= 16 else 900.0


class Storm:
    """Clients on all nodes of a swarm: each writes files of its own, and all read the same ones."""

    def __init__(self, swarm: Swarm) -> None:
        self._random = Random(5)
        self.written = swarm.box.export / "written"
        self.written.mkdir(mode=0o777)
        self.corpus = [
            swarm.put(f"corpus{number}", self._size_bytes()) for number in range(FILES // NODES)
        ]
        self.digests: dict[str, str] = {}  # of the files to write, by name

    def _size_bytes(self) -> int:
        return self._random.randint(1, SIZE_BYTES_MAX)

    def start(self, node: Host) -> Process:
        """Start all clients of one node. Every second one writes."""
        commands = []
        for number in range(FILES // NODES):
            name = f"{node.name}-{number}"
            data = self._random.randbytes(self._size_bytes())
            (node.disk / name).write_bytes(data)
            self.digests[name] = blake3(data).hexdigest()
            commands.append(["cp", str(node.disk / name), str(self.written)])
            commands.append(["get", "--strict", str(self.corpus[number])])
        (node.disk / "logs").mkdir()
        plan = Plan(commands, DIES, str(node.disk / "logs"))
        (node.disk / "plan").write_bytes(msgspec.json.encode(plan))
        return node.start(
            [sys.executable, "-m", "tests.support.copy_clients", node.disk / "plan"],
            env={"PYTHONPATH": str(REPOSITORY), "SWARMCACHE_SOCKET": str(Cluster.SOCKET)},
            directory=REPOSITORY,
        )

    def left_over(self) -> list[Path]:
        return [path for path in self.written.iterdir() if path.name.startswith(COPY_PREFIX)]


def test_a_storm_of_copies_and_gets_keeps_the_slot_limit_and_loses_nothing(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with Box(hosts=NODES, directory=tmp_path) as box:
        box.fs.shape(up_mbit=FILE_SERVER_MBIT, down_mbit=FILE_SERVER_MBIT)
        swarm = Swarm(box, {"file_servers.default.slots_max": SLOTS_MAX})
        swarm.start()
        storm = Storm(swarm)
        runs = [storm.start(node) for node in box.nodes]
        ended = [each for run in runs for each in _ended(run)]

        assert len(ended) == 2 * FILES, "a client never ended"
        in_middle = [each for each in ended if DIES.get(each.number) == IN_MIDDLE]
        assert {each.code for each in in_middle} == {-9}
        others = {each.code for each in ended if each.number not in DIES}
        assert others == {0}, [each for each in ended if each.code > 0]
        assert [each.output for each in ended if "without a slot" in each.output] == []
        # If a lookup races with a rename to that name, sshfs reports two different files.
        not_cached = [each for each in ended if "not cached" in each.output]
        assert [each for each in not_cached if "cannot resolve this path" not in each.output] == []
        assert len(not_cached) <= FILES // 8
        assert 2 <= box.file_server.transfers_peak() <= SLOTS_MAX

        for each in ended:
            if each.command[0] == "get":
                source, copy = Path(each.command[-1]), Path(each.output.rstrip("\n"))
                assert copy != source
                continue
            name = os.path.basename(each.command[1])
            there = storm.written / name
            assert each.code or there.exists(), "a file that was said to be written is lost"
            if there.exists():
                assert digest_of(there) == storm.digests[name]

        # Later clients on the same node removed some, and may have been killed since.
        removed = sum(each.output.count("left by a killed copy") for each in ended)
        assert 1 <= removed + len(storm.left_over()) <= len(in_middle)
        for number, node in enumerate(box.nodes):
            (node.disk / "last").write_bytes(b"last")
            if number % 2:
                cleanup = swarm.cluster.command(node, "doctor", "--clean", box.export)
            else:
                target = storm.written / f"last-{node.name}"
                cleanup = swarm.cluster.command(node, "cp", node.disk / "last", target)
            assert cleanup.wait(60) == 0
        assert storm.left_over() == []
        cached = next(each for each in ended if _is_cached_copy(each))
        written = storm.written / os.path.basename(cached.command[1])
        other = next(node for node in box.nodes if not written.name.startswith(node.name))
        (copy,) = swarm.cluster.paths(swarm.cluster.get(other, written), 60)
        assert (copy == written, digest_of(copy)) == (False, storm.digests[written.name])
        assert other.name not in {read.host for read in box.file_server.reads(written)}

        with capsys.disabled():
            last_s = max(each.ended_s - each.began_s for each in ended)
            killed = sum(each.code == -9 for each in ended)
            print(
                f"\n{FILES} cp and {FILES} get: the last one after {last_s:.1f} s;"
                f" {box.file_server.transfers_peak()} transfers at once; {killed} killed"
            )


def test_doctor_cleans_a_directory_that_one_descriptor_lists_only_once(tmp_path: Path) -> None:
    """sshfs does not rewind a directory: a second listing is empty."""
    abandon = "import os, sys, swarmcache.writeback.temp_files as files\n"
    abandon += "files.make_beside(os.open(sys.argv[1], os.O_RDONLY))"
    with Box(hosts=1, directory=tmp_path) as box:
        (node,) = box.nodes
        assert node.start([sys.executable, "-c", abandon, box.export]).wait(60) == 0
        (left,) = box.export.glob(f"{COPY_PREFIX}*")

        clean = node.start([sys.executable, "-m", "swarmcache", "doctor", "--clean", box.export])

        assert (clean.wait(60), left.exists()) == (0, False)


def _is_cached_copy(ended: Ended) -> bool:
    is_silent_copy = (ended.command[0], ended.code, ended.output) == ("cp", 0, "")
    return is_silent_copy and os.path.getsize(ended.command[1]) > TINY_FILE_MAX_BYTES


def _ended(run: Process) -> list[Ended]:
    assert run.wait(STORM_S_MAX) == 0, run.stderr
    lines = run.stdout.splitlines()
    return [msgspec.json.decode(line, type=Ended) for line in lines]
