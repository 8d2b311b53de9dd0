"""The layout of views. A *view* is one job's private directory in a user's cache directory.

    <cache.dir>/<user>/PATH                     a copy, which all of the user's jobs share
    <cache.dir>/<user>/swarmcache-view-N/PATH   what one job of ``run`` gets in its place
    <cache.dir>/<user>/swarmcache-view-N.lock   locked by that job, and empty once it has ended

A view has the inputs of ``--data`` and ``--extract``: directories of its own, hard links to the
shared files, and real copies of the writable ones. It also has the links to a file's neighbours.
In a shared cache, further views have the trees from which ``--mount`` takes whole directories.
While its job runs, the lock file lists that job's directories of links, one per line.
"""

from __future__ import annotations

from swarmcache.values.locations import VIEW_PREFIX

LOCK_SUFFIX = b".lock"
# For this long after a job has taken a view, its lock may be passing from one process to another.
HANDOVER_S = 10.0


def view_of(path: bytes) -> bytes:
    """The view at or above a path; empty if there is none."""
    user_directory, prefix, rest = path.partition(b"/" + VIEW_PREFIX)
    number = rest.partition(b"/")[0]
    return user_directory + prefix + number if number.isdigit() else b""


def is_view_lock(name: bytes) -> bool:
    """Whether a name in a user's cache directory is that of a view's lock file."""
    name = name.removeprefix(b".")  # releases up to 0.14.0 hid it
    number = name.removeprefix(VIEW_PREFIX).removesuffix(LOCK_SUFFIX)
    return number.isdigit() and name == VIEW_PREFIX + number + LOCK_SUFFIX


def behind_view(path: bytes) -> bytes:
    """The shared path that a path in a view stands for. Any other path is returned as it is."""
    view = view_of(path)
    return view.rpartition(b"/")[0] + path[len(view) :]
