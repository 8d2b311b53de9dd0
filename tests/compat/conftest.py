import pytest

from testbed.fork_server import forking_in
from tests.compat import processes
from tests.compat.releases import after, since, until


@pytest.fixture(scope="session", autouse=True)
def _forked_processes():
    with forking_in(processes, processes.COMMAND):
        yield


def _each_release(releases):
    """A fixture that gives the directory of each release's fixtures."""
    directories = [release.fixtures for release in releases]

    @pytest.fixture(scope="session", params=directories, ids=lambda path: path.name)
    def directory(request):
        return request.param

    return directory


def _each_release_since(version):
    return _each_release(since(version))


release = _each_release_since("0.2.0")
release_with_directories = _each_release_since("0.3.0")  # 0.2.0 cached their files singly
release_since_0_4 = _each_release_since("0.4.0")  # ``run --share`` and ``hf://`` names
release_since_0_6 = _each_release_since("0.6.0")  # site copies and the roster
release_since_0_7 = _each_release_since("0.7.0")  # the site list
release_since_0_13 = _each_release_since("0.13.0")  # buckets
release_since_0_14 = _each_release_since("0.14.0")  # selections of a prefix, and tenants
release_until_0_14 = _each_release(until("0.14.0")[1:])  # their archives are unpacked again
release_since_0_15 = _each_release(after("0.14.0"))  # modes, orders, digests, claims and owners
release_since_0_16 = _each_release(after("0.15.0"))  # the files of killed jobs
release_since_0_17 = _each_release(after("0.16.0"))  # marks of prefetches, results and jobs
