"""Creates the directories of ``links`` on a node, and on a coordinator's host that is no node.

The job reaches each input through a link in such a directory, so all nodes need one with the same
path. A *stable* name is reused by consecutive jobs, but may differ among nodes.

With a stable name, a program that keeps its own cache under the path of its input finds that cache
again in the next job.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from swarmcache.errors import DirectoryUnusable
from swarmcache.run.logic.protocol import Plan
from swarmcache.run.workspace import links
from swarmcache.run.workspace.directories import stable_directory, temporary_directory
from swarmcache.run.workspace.places import Place, socket_places
from swarmcache.system.job_mounts import LINKS_SUFFIX


def make_links(plan: Plan, parents: Sequence[Place], stack: ExitStack) -> list[bytes]:
    """Link to the originals, and return the directories, best first. ``stack`` removes them.

    The first has a stable name. Then comes one with the swarm's name in each place that allows it.
    """
    if not plan.options.hands_over:
        return []
    paths = (place.path / (plan.name + LINKS_SUFFIX) for place in parents)
    directories = [path for path in paths if _make(path, plan, stack)]
    if directories:
        with suppress(OSError, DirectoryUnusable):
            stable = stable_directory(directories[0].parent, LINKS_SUFFIX, plan.name, stack)
            links.point_at_originals(bytes(stable), plan.options.inputs)
            directories.insert(0, stable)
    return list(map(bytes, directories))


def has_agents_links(directory: str, plan: Plan) -> bool:
    """Whether an agent on this host has made this directory, which all agents have reported."""
    with suppress(OSError):
        return Path(directory).with_name(plan.name + LINKS_SUFFIX).lstat().st_uid == os.geteuid()
    return False


def make_links_for_command(plan: Plan, common: Sequence[str], stack: ExitStack) -> str:
    """On a host outside the allocation, link the inputs at a path that all nodes have too.

    Returns the first of the nodes' ``common`` directories that this host can create, or else the
    last. That one has the swarm's own name, so it cannot lead to the inputs of another job.
    """
    places = {place.path for place in socket_places()}
    paths = (path for path in map(Path, common) if path.parent in places)
    return next((str(path) for path in paths if _make(path, plan, stack)), common[-1])


def _make(path: Path, plan: Plan, stack: ExitStack) -> bool:
    """Create a directory with links to the originals, and return whether that has worked."""
    try:
        temporary_directory(path, plan.name, stack)
        links.point_at_originals(bytes(path), plan.options.inputs)
    except (OSError, DirectoryUnusable):
        return False
    return True
