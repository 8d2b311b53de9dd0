"""A holder serves copies that are no longer in memory, from a modelled hard disk."""

import os
import subprocess
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from swarmcache.directories.daemon.pack_memory import RECENT_S
from testbed.box import require
from testbed.slow_disk import HARD_DISK, slow_disk
from tests.support.local_daemons import LocalDaemons

pytestmark = [pytest.mark.box, pytest.mark.slow]

KIB, MIB = 1 << 10, 1 << 20
SETTINGS = '[cache]\nmin_free = "1MiB"\n[get]\nstall = "30s"\n'
# The length of a span depends on this machine's speed, but it is at least a chunk.
LONG_CHUNKS = '[transfer]\nchunk_size = "4MiB"\n'
# The number of files and their size. Each kind is read by other code.
INPUTS = {
    "file": (1, 48 * MIB),
    "group": (24, MIB),
    "packs": (240, 100 * KIB),
    "batch": (400, 20 * KIB),
    "busy-file": (1, 16 * MIB),
    "busy-group": (60, 300 * KIB),
    "busy-packs": (120, 100 * KIB),
}


class Site:
    """Holders of all inputs on the modelled ``disk``, and peers with none."""

    def __init__(self, directory, stack):
        self.directory = directory
        self.disk = stack.enter_context(slow_disk(directory, "ext4", HARD_DISK))
        (self.disk.path / "job").write_bytes(bytes(64 * MIB))

        self.local = stack.enter_context(LocalDaemons(directory))
        self.local.start_tracker()
        holder = self.start("holder", self.disk.path / "cache")
        file_holder = self.start("file-holder", self.disk.path / "other", SETTINGS + LONG_CHUNKS)
        for name, (files, size_bytes) in INPUTS.items():
            (directory / name).mkdir()
            for number in range(files):
                (directory / name / f"{number:03}").write_bytes(os.urandom(size_bytes))
        for name in INPUTS:
            self.get(file_holder if name == "file" else holder, name)
        holder.wait_until_idle()

        forgotten_s = time.monotonic() + RECENT_S + 1  # until then it has its packs in memory
        self.peer = self.start("peer")
        self.file_peer = self.start("file-peer", settings=SETTINGS + LONG_CHUNKS)
        time.sleep(max(0, forgotten_s - time.monotonic()))

    def start(self, name, cache_dir=None, settings=SETTINGS):
        node = self.local.start_daemon(name, settings, cache_dir=cache_dir)
        node.wait_for_tracker()
        return node

    def get(self, node, name):
        """Get an input, as a directory if it is to travel in packs, and check the copy."""
        source = self.directory / name
        if name.endswith("packs"):
            copy = Path(os.fsdecode(node.get(source)[0]))
        else:
            copy = Path(os.fsdecode(node.get(*sorted(source.iterdir()))[0])).parent
        return source, copy

    def busy(self):
        return self.disk.read_at_random(self.disk.path / "job", readers=16)


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    require()
    with ExitStack() as stack:
        yield Site(tmp_path_factory.mktemp("cold"), stack)


def assert_equal(source, copy):
    subprocess.run(["diff", "-r", source, copy], check=True)


@pytest.mark.parametrize(
    ("name", "seeks_max"), [("file", 35), ("group", 55), ("packs", 40), ("batch", 50)]
)
def test_the_disk_seeks_once_per_request_and_reads_each_byte_once(site, name, seeks_max):
    files, size_bytes = INPUTS[name]
    site.disk.drop_pages()

    with site.disk.modelled() as work:
        source, copy = site.get(site.file_peer if name == "file" else site.peer, name)

    assert_equal(source, copy)
    assert work.read_seeks <= seeks_max
    assert files * size_bytes <= work.read_bytes <= files * size_bytes + 2 * MIB


@pytest.mark.parametrize("name", ["busy-file", "busy-group", "busy-packs"])
def test_a_peer_gets_its_copy_from_a_holder_whose_job_keeps_the_disk_busy(site, name):
    impatient = site.start(name, settings='[cache]\nmin_free = "1MiB"\n')
    site.disk.drop_pages()

    with site.disk.modelled(), site.busy():
        source, copy = site.get(impatient, name)

    assert_equal(source, copy)
    impatient.end()
