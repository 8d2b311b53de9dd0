"""Decides whether a job may use the *earlier state* of a directory.

That is a copy which the daemon has returned without a new scan, as ``site.max_stale`` allows.

A job may keep one only if it has a single input in that listed directory. Each copy has its own
age, and files are always current, so two inputs could show two versions. For the same reason, the
coordinator turns the setting off for a job with several nodes.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property

from swarmcache.engine.client.calls.threads import side_by_side
from swarmcache.engine.wire.directories import Done
from swarmcache.errors import SourceUnreadable
from swarmcache.run.logic.protocol import Input
from swarmcache.run.reports import listed, send_problem
from swarmcache.values.paths import overlap


class EarlierStates:
    """Decides which earlier states one job may use, and tells the user of those that it uses."""

    def __init__(self, inputs: Sequence[Input]) -> None:
        self._inputs = inputs
        self._used: dict[tuple[bytes, ...], list[Done]] = {}  # by the paths of a query

    def are_allowed(self, states: Sequence[Done]) -> bool:
        """Whether the job may use these earlier states: each must be of its only input there."""
        return all(self._inputs_in(state.listed_root) <= 1 for state in states)

    def note_used(self, paths: Sequence[bytes], states: list[Done]) -> None:
        """Record the earlier states in a query's answers, replacing those for the same paths."""
        self._used[tuple(paths)] = states

    def report(self) -> None:
        """Tell the user which earlier states the job has got since the last call."""
        used, self._used = self._used, {}
        for paths, states in used.items():
            if states:
                send_problem(
                    f"{listed(paths)}: using {_described(states)}, as site.max_stale allows;"
                    " --max-stale 0 gets the current one"
                )

    def _inputs_in(self, listed_root: bytes) -> int:
        """The number of inputs that lie in a listed directory, or contain it."""
        return sum(overlap(path, listed_root) for path in self._real_paths)

    @cached_property
    def _real_paths(self) -> list[bytes]:
        """The real paths of the inputs, with patterns, prefixes and bundles expanded."""
        # Most jobs get no earlier state, and need neither these imports nor the file server.
        from swarmcache.run.mounts.sources import Sources, meant_by

        sources = Sources()
        for given in self._inputs:
            with suppress(SourceUnreadable):  # its request reports that
                sources.add(given.path, meant_by(given.path))

        # A venv and its base Python are one input.
        files = [path for path in sources.files if path not in sources.interpreters]
        return [*sources.directories, *side_by_side(os.path.realpath, files)]


def _described(states: Sequence[Done]) -> str:
    """A phrase for a message, with the age of the oldest of these states."""
    from swarmcache.engine.terminal.output import duration_text

    ages_s = [state.state_age_s for state in states if state.state_age_s is not None]
    return f"its state of {duration_text(max(ages_s))} ago" if ages_s else "an earlier state"
