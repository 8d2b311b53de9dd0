"""Has the daemon empty a job's views, so that their room is free when the job ends.

A child process asks, because the agent may have to take over the daemon meanwhile.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

from swarmcache.api import Client
from swarmcache.errors import SwarmcacheError
from swarmcache.run.agent.child import Child
from swarmcache.run.logic.protocol import Leaving
from swarmcache.run.reports import clean_up_pulse, send
from swarmcache.run.view_requests import reset_view

_POLL_S = 0.25
_SILENCE_MAX_S = 20.0  # the daemon then removes the views by itself, later


def empty_views(
    views: Sequence[bytes], environ: Mapping[str, str], meanwhile: Callable[[], None]
) -> None:
    """``environ``: that of a client of the node's daemon. ``meanwhile`` is called regularly."""
    if not views:
        return
    silent_s = 0.0
    pulse = clean_up_pulse()

    def work() -> None:
        os.environ.update(environ)
        with suppress(SwarmcacheError), Client() as client:
            for view in views:
                reset_view(client.connections, view, lambda: send(Leaving()))

    def on_report(_: object) -> None:
        nonlocal silent_s
        silent_s = 0.0

    with suppress(OSError):
        child = Child(work, "the removal of the job's files", on_report)
        while not child.has_exited and silent_s < _SILENCE_MAX_S:
            silent_s += _POLL_S
            meanwhile()
            pulse()
            child.relay(_POLL_S)
        child.end(0.0)
