"""Debian packages for the hosts of a box, unpacked instead of installed.

    tree = packages.unpack("glusterfs", ["glusterfs-server"])
    packages.provide(tree, box.fs)

Installing a server's package would start that server on this machine.
"""

from __future__ import annotations

import fcntl
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from testbed.box import BoxUnavailable, Host

_TREES = Path(sys.prefix, "packages")
_EXTRACT = 'dpkg-deb --fsys-tarfile "$0" | tar --extract --keep-directory-symlink --directory "$1"'
# An overlay does not show the mounts below its layers, and the box has one at /etc/hosts.
_PROVIDE = """
    mkdir -p /run/packages/etc /run/packages/work
    cp /etc/hosts /run/packages/etc
    cd "$0"
    mount -t overlay -o lowerdir=usr:/usr packages /usr
    mount -t overlay -o lowerdir=/etc:etc,upperdir=/run/packages/etc,workdir=/run/packages/work \
        packages /etc
    for name in lib log spool; do mount -t tmpfs -o mode=755 packages /var/$name; done
"""


def unpack(name: str, packages: Sequence[str]) -> Path:
    """A tree with the packages, and those of their dependencies that this machine lacks.

    It is made once, and kept under ``name`` in the virtual environment. Raises BoxUnavailable.
    """
    if shutil.which("apt-get") is None:
        raise BoxUnavailable(f"the packages for {name} need Debian")

    _TREES.mkdir(exist_ok=True)
    tree = _TREES / name
    stamp, contents = tree / "packages", " ".join(packages)

    with open(_TREES / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not stamp.exists() or stamp.read_text() != contents:
            shutil.rmtree(tree, ignore_errors=True)
            _fill(tree, packages)
            stamp.write_text(contents)
    return tree


def provide(tree: Path, host: Host) -> None:
    """Make a tree's packages appear installed on a host.

    The host also gets its own writable /etc, and empty /var/lib, /var/log and /var/spool.
    """
    host.run(["sh", "-euc", _PROVIDE, tree])


def _fill(tree: Path, packages: Sequence[str]) -> None:
    (tree / "etc").mkdir(parents=True)
    for name in ("bin", "lib", "sbin"):
        (tree / "usr" / name).mkdir(parents=True)
        (tree / name).symlink_to(f"usr/{name}")

    with tempfile.TemporaryDirectory() as archives:
        _download(packages, archives)
        for archive in Path(archives).glob("*.deb"):
            subprocess.run(["bash", "-o", "pipefail", "-c", _EXTRACT, archive, tree], check=True)


def _download(packages: Sequence[str], directory: str) -> None:
    """Fetch the archives. The lists of packages are updated only if they are too old for that."""
    command = ["apt-get", "install", "-qq", "--download-only", "--no-install-recommends", *packages]
    command += ["-o", f"Dir::Cache::archives={directory}", "-o", "Debug::NoLocking=true"]
    if subprocess.run(command, capture_output=True, check=False).returncode == 0:
        return

    subprocess.run(["apt-get", "update", "-qq"], capture_output=True, check=False)
    retry = subprocess.run(command, capture_output=True, text=True, check=False)
    if retry.returncode != 0:
        raise BoxUnavailable(f"cannot download {' '.join(packages)}: {retry.stderr}")
