"""The layout of views. A *view* is one job's private directory in a user's cache directory.

    <cache.dir>/<user>/PATH                     a copy, which all of the user's jobs share
    <cache.dir>/<user>/swarmcache-view-N/PATH   what one job of ``run`` gets in its place
    <cache.dir>/<user>/swarmcache-view-N.lock   locked by that job
    <cache.dir>/<user>/swarmcache-killed-JOB    the view of a killed job, with only what that wrote

A view has the inputs of ``--data`` and ``--extract``: directories of its own, hard links to the
shared files, and real copies of the writable ones. It also has the links to a file's neighbours.
In a shared cache, further views have the trees from which ``--mount`` takes whole directories.

The lock file lists the job's directories of links, one per line, until the job has saved its files.
So an unlocked view with such a list is that of a killed job, and no clean-up may simply remove it.
"""

from __future__ import annotations

from swarmcache.values.locations import KILLED_PREFIX, VIEW_PREFIX

LOCK_SUFFIX = b".lock"
LOCK_FILE_MAX_BYTES = 4096
# In the directory of a killed job: an empty file that is as old as the message to its user.
TOLD_MARK = b".swarmcache-told"
_JOB_NAME_MAX_BYTES = 100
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


def links_in_lock(content: bytes) -> list[bytes]:
    """The directories of links that a lock file lists; none if its view has nothing to save."""
    return list(filter(None, content.splitlines()))


def killed_name(link_directories: list[bytes]) -> bytes:
    """The name for a killed job's files, which is the same on all its nodes.

    The last directory of links has the name of the swarm. A user can put anything in its place.
    """
    job = link_directories[-1].rpartition(b"-job-")[2].partition(b".")[0]
    is_plain = job.translate(None, b"-_").isalnum() and len(job) <= _JOB_NAME_MAX_BYTES
    return KILLED_PREFIX + (job if is_plain else b"job")


def behind_view(path: bytes) -> bytes:
    """The shared path that a path in a view stands for. Any other path is returned as it is."""
    view = view_of(path)
    return view.rpartition(b"/")[0] + path[len(view) :]
