"""One Grid Engine with three nodes for each module."""

import os

import pytest

from testbed.box import Box, BoxUnavailable, require
from testbed.grid_engine import GridEngine


@pytest.fixture(scope="module")
def the_engine(tmp_path_factory):
    require()
    with Box(hosts=3, rate_mbit=None, directory=tmp_path_factory.mktemp("grid")) as box:
        try:
            engine = GridEngine(box)
        except BoxUnavailable as error:
            (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)(str(error))

        engine.add_parallel_environment("mpi", job_is_first_task=False)
        yield engine


@pytest.fixture
def engine(the_engine):
    yield the_engine
    the_engine.wait_until_idle()
