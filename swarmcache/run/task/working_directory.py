"""Spells a working directory in a ``--data`` input so that it is valid on all nodes.

srun starts its tasks in the real path of its own directory. In an input, that path is this host's
alone, and Slurm would start the tasks of the other nodes in /tmp.
"""

from __future__ import annotations

import os

from swarmcache.values.locations import DATA_VARIABLE

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping


def directory_for_tasks(environ: Mapping[str, str]) -> str | None:
    """The working directory as a path through the job's links; None if it is not below them."""
    links = environ.get(DATA_VARIABLE)
    if not links:
        return None

    try:
        directory = _logical_directory(environ)
        if not directory.startswith(f"{links}/"):
            return None

        for link, mounted in _links_to_mounts(links):
            if f"{directory}/".startswith(f"{mounted}/"):
                return link + directory.removeprefix(mounted)
    except OSError:
        return None
    return directory


def _logical_directory(environ: Mapping[str, str]) -> str:
    """``PWD``, unless a program has changed its directory without it. Raises OSError."""
    typed = environ.get("PWD", "")
    is_current = os.path.exists(typed) and os.path.samefile(typed, ".")
    return typed if is_current else os.getcwd()


def _links_to_mounts(links: str) -> Iterator[tuple[str, str]]:
    """Each link to a read-only original, with the real path of its target. Raises OSError.

    ``workspace/links.py`` and ``mounts/read_only.py`` describe these paths.
    """
    pending = [(name, f"{links}/{name}") for name in os.listdir(links) if not name.startswith(".")]
    pending = [(name, path) for name, path in pending if os.path.islink(path)]
    while pending:
        name, path = pending.pop()
        target = os.readlink(path) if os.path.islink(path) else path
        if target.startswith(f"{links}/original-"):
            place, _, original = target.removeprefix(links).partition("/entry")
            yield f"{links}/{name}", f"{links}{place}/mounted{original}"
        elif target.startswith(f"{links}/."):  # a directory that leads to the next link
            pending += [(f"{name}/{below}", f"{target}/{below}") for below in os.listdir(target)]
