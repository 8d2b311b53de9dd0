"""A *view* is a directory of links to the files of a snapshot that patterns select.

It lies on the shared file system and never changes, so it is cached like any directory, and it is
the original path of a fallback.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Sequence

from swarmcache.inputs.hub import files


def view_of(top: str, names: Sequence[str], parent: str) -> str:
    """Return a view in ``parent`` of these files below ``top``. Raises OSError."""
    view = f"{parent}/{files.digest(top, *names)}"
    files.revalidate(view)
    if not os.path.isdir(view):
        temporary = files.temporary_beside(view)
        try:
            _link(top, names, temporary)
            os.rename(temporary, view)
        except OSError:
            files.revalidate(view)
            if not os.path.isdir(view):  # or else another process was first
                raise
        finally:
            shutil.rmtree(temporary, ignore_errors=True)
    elif lost := set(names).difference(files.names_below(view)):  # to a cleaner of old files
        _link(top, sorted(lost), view)
    return view


def _link(top: str, names: Sequence[str], view: str) -> None:
    for directory in {os.path.dirname(name) for name in names}:
        os.makedirs(os.path.join(view, directory), exist_ok=True)
    for name in names:
        try:
            os.symlink(f"{top}/{name}", f"{view}/{name}")
        except FileExistsError:
            continue
