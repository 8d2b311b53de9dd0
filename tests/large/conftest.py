"""The cluster of the cases at real size."""

import os
import sys

import pytest

from testbed.modelled_bytes.cluster import ModelledCluster


@pytest.fixture
def cluster(tmp_path):
    """A file server and a tracker, without nodes."""
    if os.geteuid() != 0:
        pytest.fail("modelled bytes need root")

    with ModelledCluster(tmp_path, os.environ.get("LARGE_PYTHON", sys.executable)) as cluster:
        yield cluster
