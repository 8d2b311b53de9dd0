"""A real Grid Engine on the hosts of a box: sge_qmaster on `head`, sge_execd on the nodes.

    engine = GridEngine(box)                    # all nodes are idle
    job = engine.qsub("hostname", "-l", "hostname=node2")
    assert engine.result(job) == "node2\\n"

The queue `all.q` has `SLOTS` on each node, and each job's TMPDIR is on a disk of its node, in
`SCRATCH`. No node runs an ssh server. All state stays in the box.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

from testbed import packages
from testbed.box import Box, Host, wait_until

PACKAGES = ("gridengine-client", "gridengine-exec", "gridengine-master")
PATH = f"{Path(sys.executable).parent}:/usr/bin:/usr/sbin"
USER, UID = "grid", 61500
SCRATCH = "/run/scratch"
SLOTS = 2
TIMEOUT_S = 100.0

_PROGRAMS, _DEFAULTS = Path("/usr/lib/gridengine"), Path("/usr/share/gridengine")
_SPOOL = "/var/spool/gridengine"
# SGE_ND keeps a server in the foreground.
_SERVER_ENV = {"SGE_ROOT": "/var/lib/gridengine", "SGE_ND": "1", "PATH": PATH}
# What the packages' installation scripts would do on each host. $0 is the user's home.
_INSTALL = f"""
    echo "{USER}:x:{UID}:{UID}::$0:/bin/bash" >> /etc/passwd
    echo {USER}:x:{UID}: >> /etc/group
    mkdir -p /run/gridengine {_SPOOL}/execd {_SPOOL}/qmaster/job_scripts {_SPOOL}/spooldb
    echo 700000 > {_SPOOL}/qmaster/jobseqnum    # no job's id is part of a test's directory
    mkdir -p $SGE_ROOT/default/common
    cd $SGE_ROOT
    echo head > default/common/act_qmaster
    sed s/sgeadmin/none/ {_DEFAULTS}/default-bootstrap > default/common/bootstrap
    mkdir bin utilbin
    architecture=$({_DEFAULTS}/util/arch)
    ln -s {_PROGRAMS} bin/$architecture
    ln -s {_PROGRAMS} utilbin/$architecture
"""
_MAKE_SCRATCH = f"""
    mkfs.ext4 -q -m0 "$0" 128M
    mount --mkdir -o loop "$0" {SCRATCH}
    chmod 1777 {SCRATCH}
"""
_CLUSTER = {
    "mailer": "/bin/true",
    "login_shells": "none",  # /etc/profile would replace the job's PATH
    "load_report_time": "0:0:2",
}
_SCHEDULER = {"schedule_interval": "0:0:1", "queue_sort_method": "seqno"}
_QUEUE = {
    "slots": str(SLOTS),
    "tmpdir": SCRATCH,
    "shell": "/bin/bash",
    "pe_list": "NONE",
    "load_thresholds": "NONE",  # all nodes have the load of this machine
    "notify": "0:10:0",  # SIGKILL does not follow the warning before a test has timed out
}
_PARALLEL_ENVIRONMENT = {
    "slots": "100",
    "allocation_rule": "$round_robin",
    "control_slaves": "TRUE",
    "urgency_slots": "min",
    "accounting_summary": "FALSE",
    **dict.fromkeys(["user_lists", "xuser_lists", "qsort_args"], "NONE"),
    **dict.fromkeys(["start_proc_args", "stop_proc_args"], "NONE"),
}


class GridEngine:
    """The master and its nodes. The constructor returns once all nodes are idle.

    Among equal nodes a job gets the first. `home` is the user's directory, which all hosts share.
    Raises BoxUnavailable.
    """

    def __init__(self, box: Box) -> None:
        self.box = box
        self.home = box.directory / "home"
        self.home.mkdir()
        os.chown(self.home, UID, UID)

        tree = packages.unpack("grid-engine", PACKAGES)
        for host in (box.head, *box.nodes):
            packages.provide(tree, host)
            host.run(["sh", "-euc", _INSTALL, self.home], env=_SERVER_ENV)

        self._start_master()
        self.add_queue("all.q", *box.nodes)
        for node in box.nodes:
            self._start_node(node)
        wait_until(lambda: not self.call("qselect", "-qs", "u", check=False), TIMEOUT_S, "nodes")

    def _start_master(self) -> None:
        head = self.box.head
        cluster = self._file(self.call("cat", _DEFAULTS / "default-configuration"), _CLUSTER)
        database = ["berkeleydb", "libspoolb", f"{_SPOOL}/spooldb", "init"]
        head.run([_PROGRAMS / "spoolinit", *database], env=_SERVER_ENV)

        contents: dict[str, str | Path] = {
            "configuration": cluster,
            "complexes": _DEFAULTS / "util/resources/centry",
            "usersets": _DEFAULTS / "util/resources/usersets",
            "managers": "root",
        }
        for kind, source in contents.items():
            head.run([_PROGRAMS / "spooldefaults", kind, source], env=_SERVER_ENV)

        head.start([_PROGRAMS / "sge_qmaster"], env=_SERVER_ENV)
        wait_until(lambda: "head" in self.call("qconf", "-sh", check=False), TIMEOUT_S, "qmaster")
        self.call("qconf", "-as", "head")
        self.call("qconf", "-Msconf", self._file(self.call("qconf", "-ssconf"), _SCHEDULER))

    def _start_node(self, node: Host) -> None:
        self.call("qconf", "-ah", node.name)
        self.call("qconf", "-as", node.name)
        node.run(["sh", "-euc", _MAKE_SCRATCH, node.directory / "scratch.img"], env={"PATH": PATH})
        node.start([_PROGRAMS / "sge_execd"], env=_SERVER_ENV)

    def _file(self, defaults: str, settings: Mapping[str, str]) -> Path:
        """Write a file for qconf, in which `settings` replace or extend the lines of `defaults`."""
        lines = [line for line in defaults.splitlines() if line.partition(" ")[0] not in settings]
        lines += [f"{name} {value}" for name, value in settings.items()]
        path = self.box.directory / "qconf"
        path.write_text("\n".join(lines) + "\n")
        return path

    # The admin

    def call(self, *words: str | Path, check: bool = True) -> str:
        """Run a program on the master's host, as root. Returns its stdout."""
        return self.box.head.run(words, env={"PATH": PATH}, check=check).stdout

    def add_queue(self, name: str, *nodes: Host) -> None:
        hosts = " ".join(node.name for node in nodes)
        order = ",".join(f"[{node.name}={self.box.nodes.index(node)}]" for node in nodes)
        settings = {**_QUEUE, "qname": name, "hostlist": hosts, "seq_no": f"0,{order}"}
        self.call("qconf", "-Aq", self._file(self.call("qconf", "-sq"), settings))

    def add_parallel_environment(self, name: str, *, job_is_first_task: bool) -> None:
        """Add one to `all.q` that spreads its slots over the nodes, and allows `qrsh -inherit`."""
        own = {"pe_name": name, "job_is_first_task": str(job_is_first_task).upper()}
        self.call("qconf", "-Ap", self._file("", _PARALLEL_ENVIRONMENT | own))
        self.call("qconf", "-aattr", "queue", "pe_list", name, "all.q")

    def jobs(self) -> set[str]:
        """The ids of the pending and running jobs."""
        rows = self.call("qstat", "-u", USER).splitlines()[2:]
        return {row.split()[0] for row in rows}

    def wait_until_idle(self) -> None:
        """Delete all jobs and wait until they are gone."""
        self.call("qdel", "-u", USER, check=False)
        wait_until(lambda: not self.jobs(), TIMEOUT_S, "idle nodes")

    # The user

    def as_user(self, *words: str | Path) -> subprocess.CompletedProcess[str]:
        """Run a program on the first node, in `home`."""
        env = {"PATH": PATH, "HOME": str(self.home)}
        first = self.box.nodes[0]
        return first.run(words, env=env, uid=UID, directory=self.home, timeout_s=TIMEOUT_S)

    def script(self, text: str) -> Path:
        """Create a job script whose output `result` finds. qsub prints only its id."""
        path = self.home / f"job-{os.urandom(4).hex()}.sh"
        path.write_text(f"{text}\n#$ -terse -j y -o $JOB_ID.out -v PATH\n")
        return path

    def qsub(self, text: str, *options: str) -> str:
        """Submit a script with this text. Returns the id of the job or array."""
        printed = self.as_user("qsub", *options, self.script(text)).stdout
        return printed.strip().partition(".")[0]

    def result(self, job: str) -> str:
        """Wait for the end of a job, and return its stdout and stderr."""
        wait_until(lambda: job not in self.jobs(), TIMEOUT_S, f"the end of job {job}")
        return (self.home / f"{job}.out").read_text()
