"""Checks whether this machine can make a box."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

# Debian packages: iproute2 (ip, tc), util-linux (unshare, nsenter, setpriv, mount), fuse3, sshfs,
# openssh-sftp-server.
TOOLS = ("ip", "tc", "unshare", "nsenter", "setpriv", "mount", "sshfs", "fusermount3")
SFTP_SERVER = Path("/usr/lib/openssh/sftp-server")
# The options of `unshare` for a host.
OWN = ("--net", "--mount", "--uts", "--pid", "--fork", "--mount-proc", "--kill-child")


class BoxUnavailable(Exception):
    """This machine cannot make a box: not root, or a tool is missing."""


def missing() -> list[str]:
    """The reasons why this machine cannot make a box; empty if it can."""
    found = [f"{tool} is not installed" for tool in TOOLS if shutil.which(tool) is None]
    if not SFTP_SERVER.exists():
        found.append(f"{SFTP_SERVER} is not installed")
    if not os.path.exists("/dev/fuse"):
        found.append("there is no /dev/fuse")
    if os.geteuid() != 0:
        found.append("not root")
    elif not found and subprocess.run(["unshare", *OWN, "true"], check=False).returncode != 0:
        found.append("no namespaces may be made here")  # as in an unprivileged container
    return found


def require() -> None:
    """For fixtures: skip the test if this machine cannot make a box, fail it if CI=true."""
    import pytest  # imported late, so that the file server's process starts faster

    reasons = "; ".join(missing())
    if reasons and os.environ.get("CI") == "true":
        pytest.fail(f"no box: {reasons}")
    if reasons:
        pytest.skip(f"no box: {reasons}")
