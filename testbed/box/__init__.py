"""A cluster in a box: real hosts, a real switch and a real file server on one machine.

    with Box(hosts=8, rate_mbit=200, directory=tmp_path) as box:
        (box.export / "corpus").write_bytes(data)          # on the file server's disk
        copy = box.nodes[0].run(["cp", box.export / "corpus", box.nodes[0].disk])
        box.nodes[1].cut_off()

A *host* is a network, mount, UTS and PID namespace. Hosts are joined by one bridge, the *switch*,
in a network namespace of its own. `fs` exports a directory, `head` is meant for the tracker, and
`node1` ... `nodeN` mount the export through sshfs at the path that it has outside. Needs root.
"""

from testbed.box.availability import SFTP_SERVER, BoxUnavailable, missing, require
from testbed.box.cluster import Cluster, setting_variables
from testbed.box.file_server import SFTP_PORT
from testbed.box.hosts import NODES_MAX, Host
from testbed.box.private_mounts import REPOSITORY, UNMOUNT_OTHER_TESTS, private_directories
from testbed.box.processes import Argument, Gate, Process, libc, open_pidfd, without_progress
from testbed.box.topology import Box
from testbed.box.waiting import wait_until

__all__ = [
    "NODES_MAX",
    "REPOSITORY",
    "SFTP_PORT",
    "SFTP_SERVER",
    "UNMOUNT_OTHER_TESTS",
    "Argument",
    "Box",
    "BoxUnavailable",
    "Cluster",
    "Gate",
    "Host",
    "Process",
    "libc",
    "missing",
    "open_pidfd",
    "private_directories",
    "require",
    "setting_variables",
    "wait_until",
    "without_progress",
]
