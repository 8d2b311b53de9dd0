"""Fixtures for the tests of ``cp``."""

import time
from types import SimpleNamespace

import pytest

from swarmcache.writeback import source_changes


@pytest.fixture
def pauses(monkeypatch):
    """The actions that take the place of each wait for a save."""
    actions = []
    clock = SimpleNamespace(time=time.time, sleep=lambda _: [action() for action in actions])
    monkeypatch.setattr(source_changes, "time", clock)
    return actions
