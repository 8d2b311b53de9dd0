"""SIGKILL of a client, a daemon or a whole node while a directory is copied or updated.

Afterwards every answer must equal one version of the source, with nothing missing, mixed or added.
"""

import itertools
import os
import shutil
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest

from swarmcache import Client
from swarmcache.engine.wire.snapshot import PACKED_FILE_MAX_BYTES, Entry, Kind, _segments
from tests.support.local_daemons import PACKAGE_PARENT, PATIENCE_S, LocalDaemons
from tests.support.users import OWN_NAME

pytestmark = pytest.mark.slow

SEED = int(os.environ.get("DIRECTORY_KILLS_SEED", "1"))
FILES = 200
STALE_S = 3600
# The points at which each victim is killed: in a cold get, then in updates of that copy.
#   scan    the client has scanned, and its node still has the scan right
#   pack    the client has read a pack, and its node still has the lease
#   unpack  the daemon is writing small files
#   large   small files are written, and the large one is not requested yet
#   commit  the large file has arrived
#   answer  the client has its answer, and the copy is probably not synced
# A node is its daemon and its client. The reading node gets the directory from a peer.
KILLS = {
    "client": [("pack", "large"), ("unpack", "commit")],
    "daemon": [("unpack", "large", "answer"), ("commit", "unpack")],
    "scanning node": [("scan", "pack"), ("large", "scan")],
    "reading node": [("large", "unpack"), ("answer", "commit")],
}
# A get that stops at a point until its standard input is closed, and prints a cached answer.
CLIENT = """
import os, sys
parent, socket, tree, point = sys.argv[1:]
sys.path.insert(0, parent)
import swarmcache
from swarmcache.directories.client import agent, trees

def stop_at(*points):
    if point in points:
        os.write(1, b"stopped\\n")
        os.read(0, 1)

def wrap(owner, name, before, after):
    function = getattr(owner, name)
    def wrapped(*arguments):
        stop_at(*before)
        result = function(*arguments)
        stop_at(after)
        return result
    setattr(owner, name, wrapped)

wrap(trees, "scan_directory", (), "scan")
wrap(trees, "read_pack", (), "pack")
wrap(agent.Agent, "_get_files", ("unpack", "large"), "commit")
answer = swarmcache.Client(socket).get(tree)
stop_at("answer")
if answer.cached:
    print(answer.path)
"""


def contents(directory):
    """The bytes of each file, the text of each link, and None for each directory."""
    found = {}
    for entry in list(os.scandir(directory)):
        if entry.is_symlink():
            found[entry.name] = os.readlink(entry)
        elif entry.is_dir():
            found[entry.name] = None
            found |= {f"{entry.name}/{name}": each for name, each in contents(entry).items()}
        else:
            with open(entry, "rb", buffering=0) as file:
                found[entry.name] = file.read()
    return found


def pack_boundary(directory):
    """A name that ends a pack, so that a few hundred files make several."""
    names = (f"{directory}/end{number}" for number in itertools.count())
    return next(_segments(Entry(name.encode(), Kind.FILE) for name in names))[-1].name.decode()


class Source:
    """A directory and all of its versions."""

    def __init__(self, path, random):
        self.path, self.random, self.versions = path, random, []
        self.written = []  # the small files that are new in the latest version, in order

    def change(self):
        """Rewrite, add and remove files, retarget a link, and exchange a file and a directory."""
        random, number = self.random, len(self.versions)
        names = [f"d{index % 5}/a{index}" for index in range(FILES)]
        if number:  # the first pack stays as it is
            names = random.sample([name for name in names if name >= "d1"], FILES // 2)
        else:
            names += map(pack_boundary, ("d0", "d3"))
        for name in names[:10]:
            (self.path / name).unlink(missing_ok=True)
        for name in (f"only{number - 1}", "either"):
            shutil.rmtree(self.path / name, ignore_errors=True)
            (self.path / name).unlink(missing_ok=True)
        either = "either/file" if number % 2 else "either"
        self.written = sorted([*names[10:], f"only{number}/file", either])
        for name in self.written:
            (self.path / name).parent.mkdir(parents=True, exist_ok=True)
            (self.path / name).write_bytes(random.randbytes(random.choice((100, 100, 5000))))
        (self.path / "large").write_bytes(random.randbytes(PACKED_FILE_MAX_BYTES + 1))
        (self.path / "link").unlink(missing_ok=True)
        (self.path / "link").symlink_to(f"only{number}")
        self.versions.append(contents(self.path))

    def check(self, copy, *, stale=False):
        found = contents(copy)
        differences = [
            sorted({name for name, _ in found.items() ^ version.items()})
            for version in (self.versions if stale else self.versions[-1:])
        ]
        closest = min(differences, key=len)
        assert not closest, f"{copy} is no version of the source"

    def get_and_check(self, node, stale_s=None):
        with Client(node.socket) as client:
            answer = client.get(self.path, strict=True, max_stale_s=stale_s)
        self.check(answer.path, stale=bool(stale_s))
        return answer

    def wait_for_file(self, node, name):
        """Polls quickly, to return while the daemon is still writing the following files."""
        copy = Path(f"{node.cache_dir}/{OWN_NAME}{self.path}", name)
        end_s = time.monotonic() + PATIENCE_S
        while True:
            with suppress(OSError):
                if copy.read_bytes() == self.versions[-1][name]:
                    return
            assert time.monotonic() < end_s, f"{copy} was not written"
            time.sleep(0.0005)


def kill_during_get(victim, point, source, node, peer):
    if victim == "reading node":
        source.get_and_check(peer)
    arguments = [PACKAGE_PARENT, node.socket, source.path, point]
    with (
        ThreadPoolExecutor(1) as threads,
        subprocess.Popen(
            [sys.executable, "-c", CLIENT, *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env={},
            text=True,
        ) as client,
    ):
        try:
            if point == "unpack":
                source.wait_for_file(node, source.random.choice(source.written[:30]))
            else:
                assert client.stdout.readline() == "stopped\n"
            if point == "large":
                source.wait_for_file(node, source.written[-1])
            survivor = None
            if victim == "scanning node":
                survivor = threads.submit(source.get_and_check, peer)
            if victim != "client":
                node.kill()
            if victim == "daemon":
                output, _ = client.communicate(timeout=2 * PATIENCE_S)
                assert client.returncode == 0
                for path in set(output.splitlines()) - {"stopped"}:
                    source.check(path)
        finally:
            client.kill()
        if survivor is not None:
            survivor.result()


def kill_repeatedly(daemons, directory, victim):
    name, random = victim.split()[0], Random(f"{SEED} {victim}")
    settings = (
        f'[file_servers.{name}]\npaths = ["{directory / name}"]\n[gossip]\nrate_max = "off"\n'
    )
    node, peer = (daemons.start_daemon(each, settings) for each in (name, f"{name}-peer"))
    for number, points in enumerate(KILLS[victim]):
        source = Source(directory / name / str(number), random)
        for point in points:
            try:
                source.change()
                kill_during_get(victim, point, source, node, peer)
                if victim != "client":
                    node = daemons.start_daemon(name, settings)
                if random.random() < 0.5:  # the interrupted version can no longer be completed
                    source.change()
                source.get_and_check(node, STALE_S)
                source.get_and_check(node)
                assert source.get_and_check(node, STALE_S).hit
            except Exception as error:
                error.add_note(f"seed {SEED}: killed the {victim} at {point!r} in {points}")
                raise
    assert "Traceback" not in node.said() + peer.said()
    assert not list(node.cache_dir.glob(".swarmcache/*/tree-*")), "a temporary file was left"


def test_a_kill_leaves_no_partial_directory_that_is_answered(tmp_path):
    # The victims run concurrently, since they mostly wait for leases to expire.
    with LocalDaemons(tmp_path) as daemons, ThreadPoolExecutor(len(KILLS)) as threads:
        daemons.start_tracker()
        runs = [threads.submit(kill_repeatedly, daemons, tmp_path, victim) for victim in KILLS]
        if errors := [error for run in runs if (error := run.exception())]:
            raise ExceptionGroup("failures by victim", errors)
