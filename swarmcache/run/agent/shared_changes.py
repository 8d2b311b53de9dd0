"""Tells a job that a file of its inputs was edited in place, although other jobs share that file.

Such a file is read-only, but its owner can change that. The file system does not record which job
has made the change, so each of them is told.
"""

from __future__ import annotations

import os
from collections.abc import Sequence

from swarmcache.run.reports import send_problem
from swarmcache.run.workspace.added_files import AddedFile, Zone, is_same_file
from swarmcache.values.views import behind_view


def report_shared_changes(added: Sequence[AddedFile]) -> None:
    """Send one warning for each such input. ``added``: all that the search has found."""
    first_names: dict[str, bytes] = {}
    for file in added:
        is_edit = file.zone in (Zone.INSIDE, Zone.FILE) and not file.is_touched
        if is_edit and is_same_file(file.path, behind_view(file.path)):
            first_names.setdefault(file.option, file.name)

    for option, name in first_names.items():
        send_problem(
            f"{option}: {os.fsdecode(name)!r} was edited in place, so jobs on this node may have"
            " used each other's changes: name it with --writable to give each its own copy",
            kind=f"{option} shared",
        )
