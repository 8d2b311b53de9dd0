"""What becomes of a job's files in a cache that outlasts the job.

The job writes into its view, a private directory that ends with the job. Each path in a view has a
counterpart that all jobs share, which ``behind_view`` returns.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable
from contextlib import suppress

from swarmcache.base.paths import with_ancestors
from swarmcache.base.views import behind_view, view_of
from swarmcache.run.workspace.added_files import AddedFile, Zone, is_same_file


def shared_names_of(paths: Iterable[bytes]) -> list[bytes]:
    """The paths at which a later job would find these files. Their views end with this job."""
    return [behind_view(path) for path in paths if is_same_file(path, behind_view(path))]


def leave_for_later_jobs(files: Iterable[AddedFile]) -> None:
    """Move what the job has added beside a file, such as its index, beside the shared copy."""
    for file in files:
        shared = behind_view(file.path)
        directory = os.path.dirname(shared)
        if not view_of(file.path) or file.zone is not Zone.BESIDE:
            continue

        with suppress(OSError):
            is_replica = os.lstat(file.path).st_nlink > 1  # which the job has renamed
            if not (is_replica or _has_link_above(shared) or _is_cached(shared)):
                os.makedirs(directory, exist_ok=True)
                os.rename(file.path, shared)


def _is_cached(path: bytes) -> bool:
    """Whether a path has a read-only copy, and not the result of an earlier job."""
    return os.path.lexists(path) and not os.lstat(path).st_mode & stat.S_IWUSR


def _has_link_above(path: bytes) -> bool:
    """Whether an ancestor of the path is a symbolic link.

    A link may lead to the file server, so the search begins at the top and stops at the first.
    """
    ancestors = list(with_ancestors(os.path.dirname(path)))
    return any(map(os.path.islink, reversed(ancestors)))
