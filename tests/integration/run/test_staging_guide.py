"""The scripts of docs/guides/staging.md, each submitted twice, with a stand-in for the program."""

import os
import re
import subprocess
from pathlib import Path

import pytest

from tests.support.local_daemons import LocalDaemons
from tests.support.reference import DOCS
from tests.support.run.jobs import SWARMCACHE

pytestmark = pytest.mark.slow

GUIDE = (DOCS / "guides/staging.md").read_text()
BY_HAND, WITH_MOUNT, WITH_DATA = re.findall(r"```bash\n([^`]*)```", GUIDE)
INPUTS = {"INCAR": b"settings\n", "POTCAR": b"potentials\n", "WAVECAR": bytes(2 << 20)}
# Each result depends on the previous job's. The program also records where it has worked.
PROGRAM = """#!/bin/bash
set -e
pwd -P >> "$HOME/places"
cat INCAR POTCAR >> WAVECAR
cksum WAVECAR >> OUTCAR
"""


class Site:
    """A directory `calc` on the "file server", and a home directory from which jobs start."""

    def __init__(self, root, socket=None):
        self.calc, self.home, scratch = root / "nfs/calc", root / "home", root / "scratch"
        for directory in (self.calc, self.home, scratch):
            directory.mkdir(parents=True)
        for name, content in INPUTS.items():
            (self.calc / name).write_bytes(content)
        (self.home / "job.sh").write_text(self._localised(BY_HAND))
        (self.home / "vasp_std").write_text(PROGRAM)
        (self.home / "vasp_std").chmod(0o755)
        self._environ = {
            "HOME": str(self.home),
            "PATH": f"{self.home}:{SWARMCACHE.parent}:{os.defpath}",
            "TMPDIR": str(scratch),
            "SWARMCACHE_RUN__CACHE_DIR": str(scratch),
            "SWARMCACHE_SOCKET": str(socket or root / "no-daemon"),
        }

    def _localised(self, script):
        return script.replace("/nfs/calc", str(self.calc))

    def submit(self, script):
        """Run a script, which must exit with 0, and return its stderr."""
        words = ["bash", "-c", self._localised(script)]
        done = subprocess.run(
            words, env=self._environ, cwd=self.home, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stderr
        return done.stderr

    def files(self):
        return {path.name: path.read_bytes() for path in self.calc.iterdir()}


def check_against_copying_by_hand(script, tmp_path, socket=None):
    plain, cached = Site(tmp_path / "plain"), Site(tmp_path / "cached", socket)
    for jobs in (1, 2):
        plain.submit(BY_HAND)
        messages = cached.submit(script)

        assert plain.files()["OUTCAR"].count(b"\n") == jobs
        assert cached.files() == plain.files(), messages

    places = (cached.home / "places").read_text().splitlines()
    assert not any(Path(place).is_relative_to(cached.calc) for place in places)
    assert not list(cached.home.glob("swarmcache-saved-*"))


@pytest.mark.smoke
def test_the_script_with_data_gives_the_results_of_copying_by_hand(tmp_path):
    check_against_copying_by_hand(WITH_DATA, tmp_path)


@pytest.mark.usefixtures("user_namespaces")
def test_the_unchanged_script_gives_those_results_with_a_permanent_daemon(tmp_path_factory):
    with LocalDaemons(tmp_path_factory.mktemp("node")) as local:
        local.start_tracker()
        socket = local.start_daemon().socket
        check_against_copying_by_hand(WITH_MOUNT, tmp_path_factory.mktemp("sites"), socket)


@pytest.mark.smoke
@pytest.mark.usefixtures("user_namespaces")
def test_the_unchanged_script_gives_its_results_under_mount(tmp_path):
    check_against_copying_by_hand(WITH_MOUNT, tmp_path)


@pytest.mark.usefixtures("user_namespaces")
@pytest.mark.parametrize("script", [WITH_MOUNT, WITH_DATA], ids=["mount", "data"])
def test_a_program_that_fails_leaves_the_good_restart_file(tmp_path, script):
    site = Site(tmp_path)
    with (site.home / "vasp_std").open("a") as program:
        program.write(": > WAVECAR; exit 9\n")

    site.submit(f"{script}test $? = 9")

    assert site.files() == INPUTS


def test_the_script_with_data_keeps_the_links_that_leave_its_directory(tmp_path):
    site = Site(tmp_path)
    (tmp_path / "nfs/potentials").mkdir()
    (tmp_path / "nfs/potentials/Fe").write_text("licensed")
    links = {"POTCAR": tmp_path / "nfs/potentials/Fe", "all": tmp_path / "nfs/potentials"}
    (site.calc / "POTCAR").unlink()
    for name, target in links.items():
        (site.calc / name).symlink_to(target)

    site.submit(WITH_DATA)

    assert {name: (site.calc / name).readlink() for name in links} == links
    assert (site.calc / "OUTCAR").exists()


def test_a_result_that_cannot_be_copied_back_is_saved_and_fails_the_job(tmp_path):
    site = Site(tmp_path)
    with (site.home / "vasp_std").open("a") as program:
        program.write(f"mkdir {site.calc}/OUTCAR\n")  # a file cannot replace a directory

    site.submit(f"{WITH_DATA}test $? = 4")

    assert list(site.home.glob("swarmcache-saved-*/*/CALC/OUTCAR"))
