"""The events and effects of the coordinator of ``run``.

A *launcher* is an srun or ssh process with the agents of some nodes. Launchers are numbered.
"""

from __future__ import annotations

from dataclasses import dataclass

from swarmcache.protocol.run import Order, Plan, Report


@dataclass(slots=True)
class TimePassed:
    """The time of ``wake_at_s`` may have come."""


@dataclass(slots=True)
class Launched:
    """A launcher runs. ``has_fallback``: another can take its place if it starts no agent."""

    launcher: int
    nodes: list[str]
    has_fallback: bool = False


@dataclass(slots=True)
class Heard:
    """A line from the launcher's node with this ``index``: a report, or other output."""

    launcher: int
    index: int
    line: Report | str


@dataclass(slots=True)
class LauncherEnded:
    """A launcher has ended. ``output``: its own last line, or why it could not be run."""

    launcher: int
    output: str


@dataclass(slots=True)
class ActivationWanted:
    """The first node is to activate the job's environment."""

    request: bytes


@dataclass(slots=True)
class CommandDue:
    """The command is about to start, with this ``PATH``, and the nodes are to observe it."""

    command: list[bytes]
    search_path: bytes


@dataclass(slots=True)
class StopWanted:
    """The agents are to stop.

    Unless ``at_once``, each agent first waits for the job's processes on its node.
    Without ``wait``, the agents are left to finish alone.
    """

    at_once: bool
    wait: bool


@dataclass(slots=True)
class Send:
    """Write to a launcher's stdin; None closes it."""

    launcher: int
    message: Plan | Order | None


@dataclass(slots=True)
class LaunchFallback:
    """Start a launcher's fallback under the same number, and answer with ``Launched``."""

    launcher: int


@dataclass(slots=True)
class EndLauncher:
    """Make a launcher end its agents or, with ``force``, kill it."""

    launcher: int
    force: bool


@dataclass(slots=True)
class Tell:
    """A line for the user."""

    line: str


Event = TimePassed | Launched | Heard | LauncherEnded | ActivationWanted | CommandDue | StopWanted
Effect = Send | LaunchFallback | EndLauncher | Tell
