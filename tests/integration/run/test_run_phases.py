"""The phases of `run --verbose` add up to the wait for the command."""

import os
import re
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

DELAY_S = 0.5
ROUNDING_S = 0.05
# The program of the swarmcache script, with a code archive that takes a while to build.
SLOW_BUILD = f"""
import time
from swarmcache import cli
from swarmcache.run import code_archive
from swarmcache.run.archiving import building
code_archive.use = lambda *_: code_archive.MISSING
building.build_and_use = lambda: time.sleep({DELAY_S})
cli.run()
"""


def test_the_phases_add_up_from_the_start_of_the_script(tmp_path, pytestconfig):
    (tmp_path / "bin").mkdir()
    script, program = tmp_path / "bin/swarmcache", tmp_path / "bin/swarmcache-main"
    script.write_bytes((pytestconfig.rootpath / "bin/swarmcache").read_bytes())
    program.write_text(f"#!{sys.executable}\nimport time; time.sleep({DELAY_S}){SLOW_BUILD}")
    program.chmod(0o755)
    words = [script, "run", "--verbose", f"--cache-dir={tmp_path}", f"--data=D={script.parent}"]

    # The job's own time before its ``exec`` is no part of the wait.
    job = f'sleep {DELAY_S}; date +%s.%N; exec bash "$@" -- date +%s.%N'
    done = subprocess.run(
        ["bash", "-c", job, "job", *words],
        env={**os.environ, "SWARMCACHE_SOCKET": str(tmp_path / "none")},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=True,
    )

    began_s, ended_s = map(float, done.stdout.split())
    phases_s = {name: float(took) for name, took in re.findall(r"(\w+) took (\S+) s", done.stderr)}
    (waited,) = re.findall(r"the job waited (\S+) s", done.stderr)
    precision_s = 0.05 if "." in waited else 0.5
    assert phases_s["load"] >= 2 * DELAY_S
    assert sum(phases_s.values()) <= ended_s - began_s + ROUNDING_S
    assert sum(phases_s.values()) >= 0.95 * float(waited) - precision_s - ROUNDING_S
