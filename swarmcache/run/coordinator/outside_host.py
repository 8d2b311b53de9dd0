"""Gives the inputs to a command on a host that is none of the job's nodes, as under ``salloc``.

That host has no copies. It gets the nodes' directory of links, which lead to the originals.

Invariant: a path of ``--data`` leads there to no writable original, and never stops the command.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from swarmcache.engine.client.bundles import read_lines_if_bundle
from swarmcache.errors import DirectoryUnusable, SwarmcacheError
from swarmcache.run.logic.protocol import Input, Kind, Plan
from swarmcache.run.mounts import members, namespace
from swarmcache.run.mounts.read_only import protect_originals
from swarmcache.run.originals import can_write, may_write_to
from swarmcache.run.workspace import links
from swarmcache.run.workspace.directories import temporary_directory
from swarmcache.system.console import report
from swarmcache.system.job_mounts import LINKS_SUFFIX


def provide_inputs(plan: Plan, common: Sequence[str], stack: ExitStack) -> tuple[str, bool]:
    """Returns the directory of links, and whether it has mounts in a namespace of the job.

    ``common``: the directories that all nodes have. It asks the file server.
    """
    data = {
        index: given
        for index, given in enumerate(plan.options.inputs)
        if given.kind is Kind.DATA and given.name and may_write_to(given)
    }
    directory = links.make_links_for_command(plan, common, data.values(), stack)

    holding = Path(directory).with_name(plan.name + LINKS_SUFFIX)
    if data and holding != Path(directory):
        with suppress(OSError, DirectoryUnusable):  # the mounts then fail
            temporary_directory(holding, plan.name, stack)

    for index, given in data.items():
        try:
            obstacle = _protect(given, index, os.fsencode(directory), bytes(holding), stack)
        except (OSError, SwarmcacheError) as error:
            obstacle = str(error)
        if obstacle:
            report(
                f"{given.option}: this host is not one of the job's nodes, and cannot mount the"
                " writable original read-only, so only the tasks of srun or ssh find the data:"
                f" {obstacle}"
            )
    return directory, namespace.find([bytes(holding)]) is not None


def _protect(given: Input, index: int, directory: bytes, holding: bytes, stack: ExitStack) -> str:
    """Turn an input's link to its read-only original. Returns the obstacle, or ""."""
    lines = read_lines_if_bundle(given.path, None) if os.path.isfile(given.path) else None
    if lines is not None:
        needs_mounts = members.give_list(given, index, lines, (), [directory])
        return members.mount(index, [directory], holding, stack) if needs_mounts else ""

    obstacle = protect_originals({index: given}, [directory], holding, stack)
    if obstacle and not can_write(given.path):  # it comes last, since it may search a large tree
        links.point(directory, given, given.path)
        return ""
    return obstacle
