import pytest

from tests.compat.frozen import RELEASES

WITHOUT_DIRECTORIES = {"efa461f"}  # 0.2.0 cached the files of a directory singly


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
