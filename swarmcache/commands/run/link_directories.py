"""Creates the directories of ``links`` on a node, and on a coordinator's host that is no node."""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import ExitStack, suppress

from swarmcache.commands import report
from swarmcache.commands.run import links
from swarmcache.commands.run.directories import temporary_directory
from swarmcache.commands.run.messages import Plan
from swarmcache.commands.run.places import Place, socket_places
from swarmcache.errors import DirectoryUnusable


def make_links(plan: Plan, places: Iterable[Place], stack: ExitStack) -> list[bytes]:
    """Link to the originals in each place that allows it. ``stack`` removes the directories."""
    directories = []
    for place in places:
        with suppress(OSError, DirectoryUnusable):
            path = place.path / f"{plan.name}{links.SUFFIX}"
            temporary_directory(path, stack)
            links.point_at_originals(bytes(path), plan.options.inputs)
            directories.append(bytes(path))
    return directories


def links_for_command(plan: Plan, parent: str | None, stack: ExitStack) -> bytes | None:
    """The directory of links in ``parent``, which all nodes have. This host gets one too."""
    if parent is None or not plan.hands_over:
        return None
    directory = f"{parent}/{plan.name}{links.SUFFIX}"
    if not os.path.exists(directory):
        for each in plan.options.inputs:
            if each.original is None:
                skipped = ", and its activation scripts are not run" if each.is_environment else ""
                report(
                    f"{each.option}: this host is not one of the job's nodes, so the archive is"
                    f" unpacked only for the tasks of srun or ssh{skipped}"
                )
        make_links(plan, (each for each in socket_places() if str(each.path) == parent), stack)
    return os.fsencode(directory)
