"""Each script of the manual passes on the exit code of a program that fails.

All programs are stand-ins. ``integration/run/test_staging_guide.py`` has real jobs.
"""

import os
import re
import subprocess

import pytest

from tests.support.reference import DOCS

# The user's programs in the examples. A script that calls one must stop when it fails.
PROGRAM = re.compile(r"\w\.py\b|vasp_std|\./train\b")
FAILING = "#!/bin/sh\nexit 9\n"
# It starts the first word that names a stand-in, as a launcher starts its task.
LAUNCHER = """#!/bin/bash
for ((i = 1; i <= $#; i++)); do
    case ${!i} in
        python | */python | torchrun | ./train*) exit 9 ;;
        sh | bash) exec "${@:i}" ;;
    esac
done
[[ $1 != get && $1 != env ]] || echo "$PWD"
"""
LAUNCHERS = ("swarmcache", "srun", "apptainer", "ray", "scontrol", "conda", "cp", "sleep")


def scripts():
    for page in sorted([*DOCS.rglob("*.md"), DOCS.parent / "README.md"]):
        blocks = re.findall(r"(?ms)^```bash\n(.*?)^```", page.read_text())
        for number, block in enumerate(blocks):
            if PROGRAM.search(block):
                yield pytest.param(block, id=f"{page.stem}-{number}")


SCRIPTS = list(scripts())


def test_the_manual_has_such_scripts():
    assert len(SCRIPTS) > 30


@pytest.mark.parametrize("script", SCRIPTS)
def test_a_script_exits_with_the_code_of_its_failed_program(tmp_path, script):
    (tmp_path / "bin").mkdir()
    stand_ins = dict.fromkeys(LAUNCHERS, LAUNCHER) | dict.fromkeys(["python", "vasp_std"], FAILING)
    for name, text in stand_ins.items():
        (tmp_path / "bin" / name).write_text(text)
        (tmp_path / "bin" / name).chmod(0o755)
    environ = {"PATH": f"{tmp_path}/bin:{os.defpath}", "TMPDIR": str(tmp_path), "CALC": "."}

    done = subprocess.run(
        ["bash", "-c", script], env=environ, cwd=tmp_path, capture_output=True, check=False
    )

    assert done.returncode == 9, done.stderr
