"""The entry point of the agent, which stays here because a node may have another release.

A coordinator imports this module, and calls ``main`` only if ``PROTOCOL`` equals its own.
"""

from swarmcache.run.agent import supervisor
from swarmcache.run.logic.protocol import PROTOCOL
from swarmcache.system.lazy_imports import mark_own_process

__all__ = ["PROTOCOL", "main"]


def main() -> None:
    """Serve the plan on stdin."""
    mark_own_process()
    supervisor.main()
