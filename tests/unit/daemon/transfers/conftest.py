"""The fixture for the tests of the transfer drivers."""

import pytest

from tests.support.driver_bench import DriverBench


@pytest.fixture
async def bench(root, tmp_path):
    bench = DriverBench(root, tmp_path)
    yield bench
    await bench.close()
