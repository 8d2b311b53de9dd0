"""The script of docs/guides/training.md that resumes, with stand-ins for srun and the program."""

import os
import re
import subprocess

import pytest

from tests.support.reference import DOCS
from tests.support.run.jobs import SWARMCACHE

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("user_namespaces")]

SECTION = (DOCS / "guides/training.md").read_text().partition("## Resume from a checkpoint")[2]
SCRIPT = re.search(r"```bash\n([^`]*)```", SECTION)[1]
SRUN = '#!/bin/sh\nexec "$@"\n'
# Its arguments: train.py --output DIRECTORY [--resume FILE]
PYTHON = """#!/bin/bash
set -e
{ [ -z "$5" ] || cat "$5"; echo step; } > "$3/new.pt"
mv "$3/new.pt" "$3/last.pt"
[ -z "$5" ] || realpath "$5"
"""


def test_each_job_continues_from_a_copy_of_the_last_checkpoint(tmp_path):
    for directory in ("nfs/results/run1", "nfs/data/speech", "home", "scratch"):
        (tmp_path / directory).mkdir(parents=True)
    (tmp_path / "nfs/data/speech/sample").write_text("sample")
    for name, text in (("srun", SRUN), ("python", PYTHON)):
        (tmp_path / "home" / name).write_text(text)
        (tmp_path / "home" / name).chmod(0o755)
    environ = {
        "HOME": f"{tmp_path}/home",
        "PATH": f"{tmp_path}/home:{SWARMCACHE.parent}:{os.defpath}",
        "SWARMCACHE_RUN__CACHE_DIR": f"{tmp_path}/scratch",
        "SWARMCACHE_SOCKET": f"{tmp_path}/no-daemon",
    }
    words = ["bash", "-c", SCRIPT.replace("/nfs/", f"{tmp_path}/nfs/")]

    first, *later = (
        subprocess.check_output(words, env=environ, cwd=tmp_path / "home", text=True)
        for _ in range(3)
    )

    assert (tmp_path / "nfs/results/run1/last.pt").read_text() == "step\n" * 3
    assert first == ""
    assert all(resumed_from.startswith(f"{tmp_path}/scratch/") for resumed_from in later)
