"""The description of a command that starts agents."""

from __future__ import annotations

import socket
from collections.abc import Mapping

from msgspec import Struct

from swarmcache.run.processes import agent_command


class Launcher(Struct, frozen=True):
    """A command that starts agents on ``nodes``, which are names for messages.

    If ``labelled``, each line of an agent's output starts with a number and a colon. The nodes have
    consecutive numbers from ``first_label``. ``is_step``: the command is srun. ``is_local``: it is
    the agent itself, so its stdin crosses no network.

    ``fallback`` is tried if no agent starts. If ``exclusive``, the job's own steps start only with
    ``--overlap`` while it runs. If ``vital``, the scheduler ends the job if it is killed.

    The user is told the ``drawback`` of a fallback that is used, and the ``hint`` of a launcher
    that starts no agent.
    """

    command: list[str]
    nodes: list[str]
    environ: Mapping[str, str]
    labelled: bool = False
    fallback: Launcher | None = None
    exclusive: bool = False
    vital: bool = False
    drawback: str = ""
    hint: str = ""
    first_label: int = 0
    is_step: bool = False
    is_local: bool = False


def local_launcher(environ: Mapping[str, str]) -> Launcher:
    return Launcher(agent_command(), [socket.gethostname()], environ, is_local=True)
