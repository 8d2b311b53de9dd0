"""Starts and mounts a box's file server (`sftp_proxy.py`), and reads its access log."""

from __future__ import annotations

import json
import sys
from pathlib import Path

from testbed.box.bursts import Access, group_bursts, hosts_peak, keys_peak
from testbed.box.hosts import Host
from testbed.box.private_mounts import REPOSITORY
from testbed.box.processes import Argument, Process
from testbed.box.waiting import START_TIMEOUT_S

SFTP_PORT = 7022


class FileServer:
    """The SFTP server on `fs`, and its access log."""

    def __init__(self, host: Host, export: Path) -> None:
        self._host = host
        self._export = export
        self._journal = host.logs / "journal"
        self._journal.touch()
        self._tally = host.logs / "tally"  # one byte per request
        self._tally.touch()
        command: list[Argument] = [sys.executable, "-Esm", "testbed.box.sftp_proxy"]
        command += [host.address, self._journal, self._tally]
        self.process = host.start(command, directory=REPOSITORY, log="file-server")
        self.process.wait_for_stderr("file server ready", START_TIMEOUT_S)

    def mount(self, node: Host, attr_timeout_s: float) -> Process:
        """Start mounting the export on a node. The process exits once it is mounted."""
        kernel_timeout_s = attr_timeout_s * node.dilation.factor
        options = {
            "directport": SFTP_PORT,
            # As on NFS: cached pages stay valid while size and mtime match, checked at each open.
            "auto_cache": None,
            "dir_cache": "no",
            "attr_timeout": kernel_timeout_s,
            "ac_attr_timeout": attr_timeout_s,
            "entry_timeout": kernel_timeout_s,
            "negative_timeout": 0,
            # Permissions as on the file server, for every user.
            "allow_other": None,
            "default_permissions": None,
        }
        text = ",".join(
            key if value is None else f"{key}={value}" for key, value in options.items()
        )
        return node.start(["sshfs", f"fs:{self._export}", self._export, "-o", text], log="sshfs")

    def reads(self, path: Path | None = None) -> list[Access]:
        """The completed reads of one file or of all, ordered by the time of the request."""
        return self._accesses("read", path)

    def writes(self, path: Path | None = None) -> list[Access]:
        return self._accesses("write", path)

    def bytes_read(self, path: Path | None = None) -> int:
        """The file bytes sent to nodes, counting repeats."""
        return sum(access.length for access in self.reads(path))

    def operations(self) -> int:
        """The number of SFTP requests so far, of all kinds."""
        return self._tally.stat().st_size

    def readers_peak(self, path: Path | None = None, *, pause_s: float = 0.1) -> int:
        """The largest number of hosts that were reading at the same instant.

        A host is reading from the first request of a *burst* to its last reply. A burst is a run of
        reads by one host in one file. Each read starts within `NEAR_BYTES` of the run's end (the
        kernel reads ahead and out of order) and at most `pause_s` after its last reply. So a host
        that is stopped or waits for a new lease does not count, but one that hashes a chunk between
        two reads does. Bursts that merely touch count as overlapping, so the result errs on the
        high side.
        """
        return hosts_peak(group_bursts(self.reads(path), pause_s))

    def transfers_peak(self, *, pause_s: float = 0.1) -> int:
        """The largest number of files that were read or written at the same instant.

        A file counts once for each host that has a burst in it, as for `readers_peak`.
        """
        accesses = sorted([*self.reads(), *self.writes()], key=lambda access: access.asked_s)
        bursts = group_bursts(accesses, pause_s)
        return keys_peak((burst, (burst.host, burst.path)) for burst in bursts)

    def _accesses(self, kind: str, path: Path | None) -> list[Access]:
        found = []
        with open(self._journal, encoding="ascii") as journal:
            for line in journal:
                if not line.endswith("\n"):
                    break  # still being written
                operation, *fields = json.loads(line)
                access = Access(*fields)
                if operation == kind and path in (None, Path(access.path)):
                    found.append(access)
        return sorted(found, key=lambda access: access.asked_s)
