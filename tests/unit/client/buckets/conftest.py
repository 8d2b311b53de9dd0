"""A bucket with one object, for the modules that define no other."""

import pytest

from tests.support.mock_bucket import MockBucket


@pytest.fixture
def server(monkeypatch):
    with MockBucket({"set/a": b"a"}) as server:
        for name, value in server.environ().items():
            monkeypatch.setenv(name, value)
        yield server
