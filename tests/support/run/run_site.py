"""A box with Slurm and ssh, on which an ordinary user without settings calls `swarmcache run`."""

import os
import re
from contextlib import contextmanager
from pathlib import Path

import pytest

from testbed.box import Box, require, wait_until
from testbed.slurm import PATH, TIMEOUT_S, UID, Slurm, missing_programs
from tests.support.run.closing_report import without_other_reads

# Each node's own disk. The hosts of a box share /tmp, and their /var/tmp is a tmpfs.
SCRATCH, SCRATCH_MIB = "/run/scratch", 128
RUN_MODULE = re.compile(r"swarmcache\.run\.")  # in the command line of a process
# Like ssh, runs a shell command on a host with a fresh environment. The host's server listens on a
# socket in the box's directory.
SSH = """#!/bin/sh
while [ "${1#-}" != "$1" ]; do shift; done
[ -S "$0.$1" ] || { echo "ssh: Could not resolve hostname $1" >&2; exit 255; }
host=$1; shift
exec python -IS -c '
import socket, sys
with socket.socket(socket.AF_UNIX) as sock:
    sock.connect(sys.argv[1])
    socket.send_fds(sock, [sys.argv[2].encode()], [0, 1, 2])
    sock.recv(1)' "$0.$host" "$*"
"""
SSHD = """
import os, socket, subprocess, sys
server = socket.socket(socket.AF_UNIX)
server.bind(sys.argv[1])
server.listen()
while True:
    client, _ = server.accept()
    command, fds, _, _ = socket.recv_fds(client, 65536, 3)
    streams = dict(zip(["stdin", "stdout", "stderr"], fds))
    env = {"PATH": os.environ["PATH"], "HOME": os.getcwd()}
    subprocess.Popen(command, shell=True, env=env, pass_fds=[client.fileno()], **streams)
    client.close()
    for fd in fds:
        os.close(fd)
"""


class Site:
    def __init__(self, box, settings):
        self.box, self.first = box, box.nodes[0]
        for node in box.nodes:
            image = node.directory / "scratch.img"
            script = f"mkfs.ext4 -q -m0 {image} {SCRATCH_MIB}M; mkdir {SCRATCH}"
            script += f"; mount -o loop {image} {SCRATCH}; chmod 1777 {SCRATCH}"
            node.run(["sh", "-ec", script], env={"PATH": PATH})
        # A job that waits for SIGKILL does not end before its test has timed out.
        # A directory such as pytest-3 would count as the scratch space of job 3.
        settings = {"KillWait": "600", "FirstJobId": "700001", **settings}
        self.slurm = Slurm(box, {node.name: 1 for node in box.nodes}, "/bin/true", **settings)
        self.shared = box.directory / "shared"
        self.shared.mkdir()
        os.chown(self.shared, UID, UID)
        (self.shared / "ssh").write_text(SSH)
        (self.shared / "ssh").chmod(0o755)
        path = f"{self.shared}:{self.slurm.env['PATH']}"
        self.env = {**self.slurm.env, "PATH": path, "TMPDIR": SCRATCH}
        self.ssh_servers = {}
        for node in box.nodes[1:3]:
            command = ["python", "-IS", "-c", SSHD, f"ssh.{node.name}"]
            server = node.start(command, env=self.env, uid=UID, directory=self.shared)
            self.ssh_servers[node.name] = server
            wait_until((self.shared / f"ssh.{node.name}").exists, TIMEOUT_S, "the ssh server")

    def shell(self, script, **env):
        done = self.first.run(["bash", "-c", script], env=self.env | env, uid=UID, check=False)
        done.stderr = without_other_reads(done.stderr)
        return done

    def submit(self, script, *options, **env):
        """Submit a job, by default for all nodes; returns its id and the file with its output."""
        file = self.shared / f"script-{os.urandom(4).hex()}"
        file.write_text(f"#!/bin/bash\n{script}\n")
        words = ["sbatch", "--parsable", f"--output={file}.out", f"-N{len(self.box.nodes)}"]
        job = self.first.run([*words, *options, file], env=self.env | env, uid=UID).stdout.strip()
        return job, file.with_suffix(".out")

    def files_on(self, node):
        """What swarms have stored on a node."""
        parents = (f"/proc/{node.keeper.pid}/root{each}" for each in ("/var/tmp", SCRATCH))
        return [path for parent in parents for path in Path(parent).glob(f"swarmcache-{UID}-*")]

    def leftovers(self):
        """The swarms' files and processes, on all nodes."""
        found = []
        for node in self.box.nodes:
            commands = Path(f"/proc/{node.keeper.pid}/root/proc").glob("[0-9]*/cmdline")
            found += self.files_on(node)
            found += [path for path in commands if RUN_MODULE.search(text_of(path))]
        return found

    def wait_until_clean(self):
        """Wait until nothing is left, and Slurm has released the nodes."""
        wait_until(lambda: not self.leftovers(), TIMEOUT_S, "the swarm to clean up")
        wait_until(lambda: not self.slurm.jobs(), TIMEOUT_S, "the job to end")


def text_of(path):
    try:
        return path.read_text()
    except OSError:
        return ""


def wait_for_text(path, text, count=1):
    """Return a job's output once it has `text`, without the lines that appear only sometimes."""
    try:
        wait_until(lambda: text_of(path).count(text) >= count, 2 * TIMEOUT_S, repr(text))
    except TimeoutError as error:
        raise TimeoutError(f"no {text!r} in {path}: {text_of(path)}") from error
    # At the end of a step Slurm tries to thaw it, and the test's hierarchy has no freezer.
    output = re.sub(r"slurmstepd.*freezer\.state.*\n", "", text_of(path))
    return without_other_reads(output)


def copies_in(output, file):
    return [x for x in output.splitlines() if x.startswith(f"{SCRATCH}/") and x.endswith(str(file))]


@contextmanager
def site_with(nodes, directory, **settings):
    """`settings`: for slurm.conf."""
    require()
    if missing := ", ".join(missing_programs()):
        assert os.environ.get("CI") != "true", f"not installed: {missing}"
        pytest.skip(f"not installed: {missing}")
    with Box(hosts=nodes, rate_mbit=None, directory=directory) as box:
        yield Site(box, settings)
