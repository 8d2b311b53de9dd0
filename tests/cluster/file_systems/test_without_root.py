"""The documented command of the file system suite, for an ordinary user on Slurm."""

import shlex

import pytest

from testbed.box import REPOSITORY
from testbed.slurm import UID
from tests.file_systems.checks import CHECKS, other_users
from tests.support.run.run_site import SCRATCH, site_with

pytestmark = [pytest.mark.box, pytest.mark.slow, pytest.mark.timeout(900)]


def test_a_user_gets_the_table_and_nothing_is_left(tmp_path):
    with site_with(2, tmp_path) as site:
        # The box's file server creates all files as root, so a directory stands in for it.
        directory = site.shared / "my files"
        site.shell(f"mkdir {shlex.quote(str(directory))}")
        environ = site.env | {"SWARMCACHE_FILE_SERVERS__shared__PATHS": str(site.shared)}
        command = ["salloc", "--nodes=2", "python3", "-m", "tests.file_systems", directory]

        suite = site.first.run(command, env=environ, uid=UID, directory=REPOSITORY, timeout_s=800)

        assert suite.stdout.count("| ok |") == len(CHECKS) - 1
        assert f"{other_users.__doc__} | skipped |" in suite.stdout
        for node in site.box.nodes:
            assert "swarmcache-test" not in node.run(["ls", directory, SCRATCH]).stdout
        site.wait_until_clean()
