import pytest

from testbed.fork_server import forking_in
from tests.compat import processes
from tests.compat.frozen import RELEASES

WITHOUT_DIRECTORIES = {"efa461f"}  # 0.2.0 cached the files of a directory singly
BEFORE_0_4 = {"efa461f", "a3ec5a5"}  # without encryption, ``run --share`` and ``hf://`` names
BEFORE_0_6 = {*BEFORE_0_4, "68682e9", "b9c6a07"}  # without site copies and the roster
BEFORE_0_7 = {*BEFORE_0_6, "8376f05"}  # without the site list


@pytest.fixture(scope="session", autouse=True)
def _forked_processes():
    with forking_in(processes, processes.COMMAND):
        yield


@pytest.fixture(scope="session", params=RELEASES, ids=lambda path: path.name)
def release(request):
    """The fixture directory of one release."""
    return request.param


@pytest.fixture(
    scope="session",
    params=[path for path in RELEASES if path.name not in WITHOUT_DIRECTORIES],
    ids=lambda path: path.name,
)
def release_with_directories(request):
    return request.param


@pytest.fixture(
    scope="session",
    params=[pytest.param(path, id=path.name) for path in RELEASES if path.name not in BEFORE_0_4],
)
def release_since_0_4(request):
    return request.param


@pytest.fixture(
    scope="session",
    params=[pytest.param(path, id=path.name) for path in RELEASES if path.name not in BEFORE_0_6],
)
def release_since_0_6(request):
    return request.param


@pytest.fixture(
    scope="session",
    params=[pytest.param(path, id=path.name) for path in RELEASES if path.name not in BEFORE_0_7],
)
def release_since_0_7(request):
    return request.param
