"""Makes the client's calls run in the caller's thread, as they do at a job's process limit."""

from __future__ import annotations

import _thread

import pytest


def refuse_call_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """A signal handler can then raise anywhere in a call. ``threading`` is not affected."""

    def refuse(*_: object) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(_thread, "start_new_thread", refuse)
    monkeypatch.setattr("swarmcache.system.side_by_side.SHORTAGE_S", 0.0)  # spares later tests
