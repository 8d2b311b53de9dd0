import os

import pytest

from swarmcache import Client
from tests.support.inputs.mock_bucket import MockBucket
from tests.support.local_daemons import LocalDaemons


@pytest.fixture
def bucket(monkeypatch):
    with MockBucket() as bucket:
        for name, value in bucket.environ().items():
            monkeypatch.setenv(name, value)
        yield bucket


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with LocalDaemons(tmp_path_factory.mktemp("nodes")) as local:
        local.start_tracker()
        yield [
            local.start_daemon(name, '[cache]\nmax_usage = "64MiB"\nmin_age = "0s"')
            for name in "ab"
        ]


@pytest.fixture
def client(nodes):
    with Client(os.fsencode(nodes[0].socket)) as client:
        yield client
