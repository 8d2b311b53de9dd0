"""Fills a mock bucket, and reads the copies of its objects."""

import os
from pathlib import Path

import pytest

from tests.support.inputs.mock_bucket import MockBucket

MIB = 1 << 20
FILES = {"large": os.urandom(3 * MIB), "d/small": b"small", "d/e/empty": b"", "a b+%20é": b"odd"}


def store(bucket, prefix, files=FILES):
    for name, data in files.items():
        bucket.put(prefix + name, data, modified_s=1000)


def content(path):
    path = Path(path)
    if path.is_file():
        return path.read_bytes()
    names = [each for each in path.rglob("*") if not each.is_dir()]
    return {str(each.relative_to(path)): each.read_bytes() for each in names}


@pytest.fixture
def server(monkeypatch):
    with MockBucket({"set/a": b"a"}) as server:
        for name, value in server.environ().items():
            monkeypatch.setenv(name, value)
        yield server
