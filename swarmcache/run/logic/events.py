"""The events and effects of the coordinator of ``run``.

A *launcher* is an srun or ssh process with the agents of some nodes. Launchers are numbered.
"""

from __future__ import annotations

from msgspec import Struct

from swarmcache.run.logic.protocol import Order, Plan, Report
from swarmcache.system.logic.time_passed import TimePassed


class Launched(Struct):
    """A launcher runs. ``has_fallback``: another can take its place if it starts no agent.

    ``drawback``: what the user loses by this fallback. ``hint``: what to add if no agent starts.
    """

    launcher: int
    nodes: list[str]
    has_fallback: bool = False
    drawback: str = ""
    hint: str = ""


class Heard(Struct):
    """A line from the launcher's node with this ``index``: a report, or other output."""

    launcher: int
    index: int
    line: Report | str


class LauncherEnded(Struct):
    """A launcher has ended. ``output``: its own last line, or why it could not be run."""

    launcher: int
    output: str


class ActivationWanted(Struct):
    """The first node is to activate the job's environment."""

    request: bytes


class ProtectionWanted(Struct):
    """The nodes are to mount read-only the originals of these inputs, where they have no copy."""

    indexes: list[int]


class CommandDue(Struct):
    """The command is about to start, with this ``PATH``, and the nodes are to observe it."""

    command: list[bytes]
    search_path: bytes


class StopWanted(Struct):
    """The agents are to stop.

    Unless ``at_once``, each agent first waits for the job's processes on its node.
    Without ``wait``, the agents are left to finish alone.
    """

    at_once: bool
    wait: bool


class Send(Struct):
    """Write to a launcher's stdin; None closes it."""

    launcher: int
    message: Plan | Order | None


class LaunchFallback(Struct):
    """Start a launcher's fallback under the same number, and answer with ``Launched``."""

    launcher: int


class EndLauncher(Struct):
    """Make a launcher end its agents or, with ``force``, kill it."""

    launcher: int
    force: bool


class Tell(Struct):
    """A line for the user."""

    line: str


_Wish = ActivationWanted | ProtectionWanted | StopWanted
Event = TimePassed | Launched | Heard | LauncherEnded | CommandDue | _Wish
Effect = Send | LaunchFallback | EndLauncher | Tell
