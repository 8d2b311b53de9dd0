"""Fixtures for tests against the kernel's NFS server and clients, and against systemd.

    pytestmark = nfs.MARKS

    def test_a_file_is_cached(nfs):                       # runs with NFS 3 and with NFS 4.2
        nfs.n1.run("echo hello >file")                    # as ann, in a new private directory
        before = nfs.served_bytes()
        assert nfs.n2.run('cat "$(swarmcache get --strict file)"') == "hello"

        nfs.server.run("cut_off n1")                      # as root, see nfs_guest/library.sh
        job = nfs.n1.start("swarmcache get --timeout 3 file")
        assert job.wait().returncode == 0, job.stderr

Scripts run with ``bash -e``. ``run`` returns stdout and fails the test on another exit code than 0.
The export has root squash and the mounts have default caching. The users are ann and bob.

The tests of a module share one guest, with a tracker and a root daemon on each of two nodes. After
each test the links are repaired and the server is started again; undo other changes yourself.
Override ``nfs_settings`` in a module to change the settings. To test one version only, use
``@pytest.mark.parametrize("nfs", ["4.2"], indirect=True)``.

Starting a Python program in the guest takes seconds, so give one command many paths.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterator

import pytest

from tests.support import nfs_guest
from tests.support.nfs_guest import TIMEOUT_S, Guest, Job

MARKS = [pytest.mark.box, pytest.mark.slow, pytest.mark.timeout(900)]
MOUNT_POINTS = {"3": "/nfs3", "4.2": "/nfs"}
# The calls that a timer of the NFS 4 client makes, about once a minute: it renews its lease, and
# returns the delegation of each idle file, also of those from earlier tests.
PERIODIC_CALLS = ("SEQUENCE", "DELEGRETURN")


class Host:
    """A node or the server. Scripts begin in ``directory``, the test's own on the export."""

    def __init__(self, guest: Guest, directory: str, node: str | None = None) -> None:
        self._guest = guest
        self._node = node
        self.directory = directory

    def start(self, script: str, user: str = "ann") -> Job:
        """On a node the script runs as ``user``; root begins in ``/``, because it is squashed.

        On the server it runs as root, with the functions of ``library.sh``.
        """
        if self._node is None:
            return self._guest.start(f"cd {self.directory}\n{script}")
        if user == "ann":
            script = f"cd {self.directory}\n{script}"
        return self._guest.start(f"as {user} {self._node} bash -ec {shlex.quote(script)}")

    def run(self, script: str, user: str = "ann", timeout_s: float = TIMEOUT_S) -> str:
        return self.start(script, user).output(timeout_s)


class Nfs:
    """One test's view of the guest. ``directory`` belongs to ann and has mode 700."""

    def __init__(self, guest: Guest, version: str) -> None:
        self.guest = guest
        self.version = version
        self.mount_point = MOUNT_POINTS[version]
        exported = guest.run('made=$(mktemp -d /export/XXXXXX); chown ann: "$made"; echo "$made"')
        self.directory = self.mount_point + exported.removeprefix("/export")
        self.server = Host(guest, exported)
        self.n1 = Host(guest, self.directory, "n1")
        self.n2 = Host(guest, self.directory, "n2")

    def served_bytes(self) -> int:
        """What the server has read for all clients since it was started."""
        return int(self.guest.run("served"))

    def calls(self, node: str) -> dict[str, int]:
        """The NFS calls that a node has made on this mount, by name, except the periodic ones."""
        lines = self.guest.run(f"rpcs {node} {self.mount_point}").splitlines()
        counts = map(str.split, lines)
        return {name: int(count) for name, count in counts if name not in PERIODIC_CALLS}


def new_guest(*, systemd: bool) -> Guest:
    if reasons := "; ".join(nfs_guest.missing()):
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)(f"no guest: {reasons}")
    return Guest(systemd=systemd)


@pytest.fixture(scope="module")
def nfs_settings() -> str:
    """TOML that is added to the settings of the tracker and the daemons."""
    return ""


@pytest.fixture(scope="module")
def nfs_cluster(nfs_settings: str) -> Iterator[Guest]:
    with new_guest(systemd=False) as guest:
        guest.run(f"server; tracker {shlex.quote(nfs_settings)}; node n1; node n2; daemon n1 n2")
        yield guest


@pytest.fixture(params=MOUNT_POINTS)
def nfs(request: pytest.FixtureRequest, nfs_cluster: Guest) -> Iterator[Nfs]:
    yield Nfs(nfs_cluster, request.param)
    logs = nfs_cluster.run("""
        reconnect n1; reconnect n2; [[ $(</proc/fs/nfsd/threads) != 0 ]] || server_start
        tail -n 30 /local/tracker.log /local/n?/log
    """)
    print(logs)  # shown after a failure


@pytest.fixture(scope="module")
def systemd_guest() -> Iterator[Guest]:
    """A guest whose process 1 is systemd. It has the export at /nfs, and nothing of swarmcache."""
    with new_guest(systemd=True) as guest:
        guest.run("server; mount -t nfs -o vers=4.2,nolock nfs01:/export /nfs")
        yield guest
