"""Runs a command on a copy of the checkout, in a sandbox made by bubblewrap.

A mutant may delete or signal the wrong thing. In the sandbox it sees no other process and no
network, and can write only to the copy and to temporary directories of its own. The copy lies at
the checkout's path, so the editable installation leads to it.
"""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.mutation.guards import REPOSITORY

NOT_COPIED = shutil.ignore_patterns(".git", ".venv", ".*_cache", "build", "dist")


def run_in_sandbox(command):
    """Return the command's exit code."""
    with tempfile.TemporaryDirectory(dir="/var/tmp", prefix="swarmcache-mutants-") as top:
        options = ["--unshare-pid", "--unshare-net", "--unshare-ipc", "--die-with-parent"]
        options += ["--ro-bind", "/", "/", "--proc", "/proc", "--tmpfs", "/run"]
        options += ["--dev", "/dev", "--chmod", "1777", "/dev/shm", "--unsetenv", "TMPDIR"]

        for path in ("/tmp", "/var/tmp"):  # on a real disk, as the tests expect
            own = Path(tempfile.mkdtemp(dir=top))
            own.chmod(0o1777)
            options += ["--bind", own, path]

        copy = shutil.copytree(REPOSITORY, Path(top, "checkout"), symlinks=True, ignore=NOT_COPIED)
        options += ["--bind", copy, REPOSITORY, "--ro-bind", sys.prefix, sys.prefix]
        return subprocess.call(["bwrap", *options, "--chdir", REPOSITORY, *command])
