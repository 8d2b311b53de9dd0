"""Shell lines that separate a host's mounts from those of the machine and of other tests."""

from __future__ import annotations

import shlex
import stat
from collections.abc import Iterator, Sequence
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
# Unmount the loop disks of concurrent tests, or a new host would keep them alive after those tests
# unmount them. A test may remove its mount point at that moment, which also unmounts it here.
UNMOUNT_OTHER_TESTS = r"""
others() {
    awk '$1 ~ "^/dev/loop" && $2 ~ "/(swarmcache-test|pytest)-" {print $2}' /proc/self/mounts
}
others | xargs --no-run-if-empty umount --lazy || test -z "$(others)"
"""


def _closed_ancestor(path: Path) -> Path | None:
    """The topmost directory above `path` that other users cannot traverse."""
    for ancestor in reversed(path.parents):
        if not ancestor.stat().st_mode & stat.S_IXOTH:
            return ancestor
    return None


def private_directories(kept: Sequence[Path]) -> Iterator[str]:
    """Shell lines that give a host its own /run and /var/tmp, and let every user reach `kept`.

    pytest's temporary directories and an interpreter below /root are closed to other users, so the
    host covers such a directory with a tmpfs too. The kept directories that a tmpfs hides are
    bind-mounted back through file descriptors that were opened before.
    """
    modes = {Path("/run"): "755", Path("/var/tmp").resolve(): "1777"}
    for closed in filter(None, map(_closed_ancestor, kept)):
        if not any(map(closed.is_relative_to, modes)):
            modes[closed] = "755"
    hidden = [shlex.quote(str(path)) for path in kept if any(map(path.is_relative_to, modes))]
    for fd, path in enumerate(hidden, 3):
        yield f"exec {fd}< {path}"
    for covered, mode in modes.items():
        yield f"mount -t tmpfs -o mode={mode} private {shlex.quote(str(covered))}"
    for fd, path in enumerate(hidden, 3):
        yield f"mkdir -p {path}"
        yield f"mount --no-canonicalize --rbind /proc/self/fd/{fd} {path}"
        yield f"exec {fd}<&-"
