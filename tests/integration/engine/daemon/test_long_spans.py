"""Long spans with real bytes between two daemons, while the holder or the node's disk is slow."""

import filecmp
import os
import shutil
import subprocess
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import get_args

import pytest

from swarmcache.engine.logic.node.torrenting.pipelines import FetchEnded
from testbed.box import wait_until
from tests.support.fast_hardware import DISK, UPLOADS, FastHardware
from tests.support.local_daemons import COMMAND, LocalDaemons

pytestmark = pytest.mark.slow

MIB = 1 << 20
# A long span of the large file has seven sections. Its pipeline has buffers for four.
SIZES_MIB = {"large": 256, "earlier": 20, "small": 2}
LARGE_BYTES = SIZES_MIB["large"] * MIB
SETTINGS = '[get]\nstall = "120s"\n[cache]\nmin_free = "0%"\nmax_usage = "100%"\n'
PATIENCE_S = 120
SLOW_BYTES_PER_S = 1e6
ENDS = [kind.__name__ for kind in get_args(FetchEnded)]


class Holder:
    """A daemon that has all files, and its tracker."""

    def __init__(self, local, directory):
        self.local = local
        self.files = {name: directory / name for name in SIZES_MIB}
        for name, path in self.files.items():
            block = os.urandom(MIB - 8)
            with path.open("wb") as file:
                file.writelines(b"%8d" % number + block for number in range(SIZES_MIB[name]))
            os.utime(path, ns=(0, 0))

        local.start_tracker()
        self.hardware = FastHardware(directory / "hardware")
        daemon = local.start_daemon("holder", SETTINGS, command=self.hardware.command, forked=True)
        for path in self.files.values():
            daemon.get(path)


class Node:
    """A daemon that knows the holder as a fast peer."""

    def __init__(self, holder, directory):
        self._files = holder.files
        self.hardware = FastHardware(directory / "hardware")
        self.daemon = holder.local.start_daemon(
            "node", SETTINGS, directory / "cache", self.hardware.command, forked=True
        )
        self.get("earlier")
        self.hardware.clear_log()

    def get(self, name):
        with self.getting(name) as job:
            self.require_copy(job, name)

    @contextmanager
    def getting(self, name):
        command = [*COMMAND, "get", f"--socket={self.daemon.socket}", "--strict", self._files[name]]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env={}) as job:
            try:
                yield job
            finally:
                job.kill()

    def require_copy(self, job, name):
        copy = Path(job.communicate(timeout=PATIENCE_S)[0].strip())
        assert job.returncode == 0
        assert filecmp.cmp(copy, self._files[name], shallow=False)

    def wait_for(self, kind):
        wait_until(lambda: self.hardware.logged(kind), PATIENCE_S, kind)

    def is_idle(self):
        return len(self.hardware.logged(*ENDS)) == len(self.hardware.logged("FetchChunk"))

    def long_spans(self, kind):
        """The bytes that each long span with this final event has brought."""
        return [each["size_bytes"] for each in self.hardware.logged(kind) if each["is_long"]]

    def received_bytes(self):
        return sum(each["size_bytes"] for each in self.hardware.logged("ChunkArrived", "SpanCut"))


@pytest.fixture(scope="module")
def holder(tmp_path_factory):
    directory = tmp_path_factory.mktemp("spans")
    with LocalDaemons(directory) as local:
        yield Holder(local, directory)
    shutil.rmtree(directory)


@pytest.fixture
def node(holder, tmp_path):
    node = Node(holder, tmp_path)
    yield node
    node.daemon.end()
    shutil.rmtree(node.daemon.cache_dir)


@pytest.mark.parametrize("after_mib", [0, 8], ids=["before", "during"])
@pytest.mark.parametrize("device", [UPLOADS, DISK])
def test_a_long_span_gives_way_and_no_byte_comes_twice(holder, node, device, after_mib):
    hardware = holder.hardware if device == UPLOADS else node.hardware

    with ExitStack() as slowdown:
        slowdown.enter_context(hardware.slowed(device, SLOW_BYTES_PER_S, after_mib * MIB))
        with node.getting("large") as job:
            node.wait_for("CutPipeline")
            slowdown.close()
            node.require_copy(job, "large")

    assert any(node.long_spans("SpanCut"))
    assert node.received_bytes() == LARGE_BYTES
    assert not node.hardware.logged("PeerUnreachable", "ChunkCorrupt")


def test_a_small_file_does_not_wait_for_the_end_of_a_long_span(holder, node):
    with holder.hardware.slowed(UPLOADS, 4 * SLOW_BYTES_PER_S), node.getting("large"):
        node.wait_for("FetchChunk")
        node.get("small")

        first_bytes, *_ = node.long_spans("FetchChunk")
        assert first_bytes not in node.long_spans("ChunkArrived")


def test_a_cancelled_long_span_ends_and_a_new_request_goes_on_from_there(holder, node):
    with holder.hardware.slowed(UPLOADS, SLOW_BYTES_PER_S):
        with node.getting("large"):
            node.wait_for("FetchChunk")
        node.wait_for("RequestCancelled")
        node.wait_for("CutPipeline")

    wait_until(node.is_idle, PATIENCE_S, "the end of all requests")
    assert any(node.long_spans("SpanCut"))
    assert node.received_bytes() < LARGE_BYTES

    node.get("large")
    assert node.received_bytes() == LARGE_BYTES
