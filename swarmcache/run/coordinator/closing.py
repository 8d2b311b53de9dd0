"""The coordinator's part in the closing report; ``logic/closing_report.py`` words it.

That report says what the job has opened, from the results of an observer on each node.
"""

from __future__ import annotations

import os
import time
from collections.abc import Mapping, Sequence

from swarmcache.run.coordinator.swarm import Swarm
from swarmcache.run.job import Ending
from swarmcache.run.logic import handover
from swarmcache.run.logic.closing_report import closing_report
from swarmcache.run.logic.protocol import Plan
from swarmcache.run.workspace.settings import is_turned_on


def is_observed() -> bool:
    """The setting ``run.observe``."""
    return is_turned_on("observe", os.environ)


class Closing:
    """Call ``begin`` just before the command starts, and ``lines`` once the swarm has stopped."""

    def __init__(self, plan: Plan, swarm: Swarm, began_s: float) -> None:
        self._plan, self._swarm = plan, swarm
        self._began_s = began_s
        self._waited_s = 0.0

    def begin(self, command: Sequence[str], environ: Mapping[str, str]) -> None:
        """Start the nodes' observers, and note how long the job has waited to start."""
        search_path = os.fsencode(environ.get("PATH", os.defpath))
        self._swarm.start_observers(list(map(os.fsencode, command)), search_path)
        self._waited_s = time.monotonic() - self._began_s

    def lines(self, ending: Ending) -> list[str]:
        """The lines of the report. This accesses no file server, which may hang by now."""
        state = self._swarm.state
        outcome = state.observers.outcome()
        # Without common links the job has got the original paths.
        outcome.has_gaps |= not handover.common_directories(state.inputs)

        succeeded = ending.status == 0 and not ending.terminated
        return closing_report(self._plan, outcome, self._waited_s, succeeded=succeeded)
