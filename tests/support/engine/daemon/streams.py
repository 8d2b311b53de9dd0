"""A fixture that takes the concurrency out of the reads of a source."""

import pytest

from swarmcache.engine.daemon.sources.reader import SourceAccess


@pytest.fixture
def streams_in_turn(monkeypatch):
    """Make each call in a reader's stream thread end before the next begins."""
    start = SourceAccess.start

    def start_and_wait(*arguments):
        future = start(*arguments)
        future.exception()
        return future

    monkeypatch.setattr(SourceAccess, "start", start_and_wait)
