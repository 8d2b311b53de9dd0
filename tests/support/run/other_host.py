"""A stand-in for ssh, with which the host that calls `run` is none of the job's nodes."""

import os
import shlex
import sys
from pathlib import Path

from testbed.box import REPOSITORY

HOSTS_OPTION = "--hosts=node.invalid"  # only the stand-in gets this name
_LINKS_PARENT = Path("/var/tmp")
# The working directory still leads to what the new mount covers.
_SCRIPT = """#!/bin/bash
exec unshare --map-root-user --mount sh -ec '
    cd {parent}; mount -t tmpfs node {parent}
    line=$1 uid=$2 gid=$3; shift 3
    for name; do
        mkdir "{parent}/$name"; mount --no-canonicalize --rbind "$name" "{parent}/$name"
    done
    exec unshare --map-user="$uid" --map-group="$gid" sh -c "$line"
' sh "${{@: -1}}" "$(id -u)" "$(id -g)" {shared}
"""


def write_ssh(directory, *shared):
    """Create an `ssh` that runs its command on this machine, but with another /var/tmp.

    That keeps ``directory``, the ``shared`` paths and this installation. It needs user namespaces.
    """
    paths = map(Path, (directory, *shared, sys.prefix, sys.base_prefix, REPOSITORY))
    below = (path.relative_to(_LINKS_PARENT) for path in paths if _LINKS_PARENT in path.parents)
    names = sorted({path.parts[0] for path in below})

    Path(directory, "ssh").write_text(
        _SCRIPT.format(parent=_LINKS_PARENT, shared=shlex.join(names))
    )
    os.chmod(Path(directory, "ssh"), 0o755)
