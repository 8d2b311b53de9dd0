"""A node for each module of tests, and a way to run a job on it."""

import shutil

import pytest

from testbed.installation import install
from tests.generated_jobs import comparison, ways
from tests.generated_jobs.jobs import DAEMON_WITH_TWO_DISKS
from tests.generated_jobs.node import Node


@pytest.fixture(scope="module")
def node():
    """Under root, the user of the jobs may be unable to read this checkout, and gets a copy."""
    with Node() as node:
        if node.can_run(node.swarmcache, "--version"):
            yield node
            return

        prefix = node.make_directory(None)
        shutil.rmtree(prefix)
        install(prefix)
        with Node(prefix / "bin") as other:
            if not other.can_run(other.swarmcache, "--version"):
                pytest.skip("an ordinary user cannot run this Python")
            yield other


@pytest.fixture
def check(node, request):
    """Run a job, and fail if it breaks an invariant or gets only originals."""

    def check(job, seed=None, compare=comparison.compare):
        if job.daemon == DAEMON_WITH_TWO_DISKS and not node.has_two_disks():
            pytest.skip("no second file system for a cache")
        if ways.needs_namespaces(job):
            request.getfixturevalue("user_namespaces")
            if not node.can_mount():
                pytest.skip("no user namespaces for an ordinary user")

        result = compare(node, job)

        if fault := result.fault:
            shrink = f'shrink it with: make test-jobs ARGS="--seed {seed}"' * (seed is not None)
            pytest.fail(f"{fault.text}\n{job}\n{fault.said}{shrink}", pytrace=False)
        assert result.copies, f"nothing was cached\n{job}"
        return result

    return check
