"""The whole tutorial, as an ordinary user on Slurm."""

import subprocess

import pytest

from testbed.box import wait_until
from testbed.slurm import TIMEOUT_S
from tests.support.run.run_site import site_with
from tests.support.tutorial import TUTORIAL, follow

pytestmark = pytest.mark.box


def test_the_tutorial_gives_its_output_on_slurm(tmp_path):
    with site_with(2, tmp_path) as site:
        # The box's file server creates all files as root, so they must be open to others.
        subprocess.run(["setfacl", "-m", "o::rwx,d:o::rwx", site.box.export], check=True)

        def shell(script):
            done = site.shell(f"umask 0; {script}", HOME=str(site.shared))
            wait_until(lambda: not site.slurm.jobs(), 4 * TIMEOUT_S, "the jobs to end", 0.5)
            return done

        follow(TUTORIAL, site.box.export, shell)

        assert "runs alone" not in shell(f"cat {site.box.export}/*/task-*.out").stdout
        site.wait_until_clean()
