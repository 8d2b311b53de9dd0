"""Creates a host's directories of links (see ``links.py``), and has them removed after the job."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from swarmcache.errors import DirectoryUnusable
from swarmcache.run.logic.protocol import Plan
from swarmcache.run.workspace.directories import stable_directory, temporary_directory
from swarmcache.run.workspace.links import point_at_originals
from swarmcache.run.workspace.places import Place, socket_places
from swarmcache.system.job_mounts import LINKS_SUFFIX


def make_links(plan: Plan, parents: Sequence[Place], stack: ExitStack) -> list[bytes]:
    """Link to the originals, and return the directories, best first. ``stack`` removes them.

    The first has a stable name. Then comes one with the swarm's name in each place that allows it.
    """
    if not plan.options.hands_over:
        return []
    paths = (place.path / (plan.name + LINKS_SUFFIX) for place in parents)
    directories = [path for path in paths if _make_directory(path, plan, stack)]
    if directories:
        with suppress(OSError, DirectoryUnusable):
            stable = stable_directory(directories[0].parent, LINKS_SUFFIX, plan.name, stack)
            point_at_originals(bytes(stable), plan.options.inputs)
            directories.insert(0, stable)
    return list(map(bytes, directories))


def make_links_for_command(plan: Plan, common: Sequence[str], stack: ExitStack) -> str:
    """On a host outside the allocation, link the inputs at a path that all nodes have too.

    Returns the first of the nodes' ``common`` directories that this host can create, or else the
    last. That one has the swarm's own name, so it cannot lead to the inputs of another job.
    """
    places = {place.path for place in socket_places()}
    paths = (path for path in map(Path, common) if path.parent in places)
    return next((str(path) for path in paths if _make_directory(path, plan, stack)), common[-1])


def _make_directory(path: Path, plan: Plan, stack: ExitStack) -> bool:
    """Create a directory with links to the originals, and return whether that has worked."""
    try:
        temporary_directory(path, plan.name, stack)
        point_at_originals(bytes(path), plan.options.inputs)
    except (OSError, DirectoryUnusable):
        return False
    return True
