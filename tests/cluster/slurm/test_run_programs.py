"""On real Slurm, a job starts the same programs with `run --mount` as without it."""

import re
import shlex

import pytest

from swarmcache.run.logic.srun import parse
from tests.support.run.inheritance import CALLER, PROBE, differences
from tests.support.run.run_site import site_with, wait_for_text

pytestmark = [pytest.mark.box, pytest.mark.slow, pytest.mark.timeout(600)]

STEPS = """PATH=$PATH:$PWD/old
srun --whole tool
srun --export=PATH=$PWD/new:$PATH tool
srun --task-prolog=$PWD/prolog tool
SLURM_TEST_EXEC=1 srun --export=PATH=$PWD/new:$PATH tool
srun --chdir=new ./tool
srun --chdir=new --export=PATH=/usr/bin tool
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with site_with(1, tmp_path_factory.mktemp("site")) as site:
        yield site


def test_tasks_run_the_program_that_slurm_would_find(site):
    file = site.box.put("input", b"data")
    state = f"$(mountpoint -q {file} && echo copy) $APPTAINER_USERNS"
    programs = {
        "old/tool": f"#!/bin/sh\necho ran old {state}",
        "new/tool": f"#!/bin/sh\necho ran new {state}",
        "prolog": f"#!/bin/sh\necho export PATH={site.shared}/new:$PATH",
        "steps": STEPS,
        "submit": "sbatch -Q -o child --wrap 'old/tool; echo exit'",
    }
    for name, text in programs.items():
        (site.shared / name).parent.mkdir(exist_ok=True)
        (site.shared / name).write_text(text)
        (site.shared / name).chmod(0o755)

    script = f"./steps; swarmcache run --mount {file} -- bash -c './steps; ./submit'; echo exit"
    _, output = site.submit(script, f"--chdir={site.shared}")

    text = wait_for_text(output, "exit\n")
    plain = ["old", "new", "new", "old", "new", "new"]
    assert re.findall("ran (.*)", text) == plain + [f"{name} copy 1" for name in plain], text
    assert "ran old\n" in wait_for_text(site.shared / "child", "exit")


@pytest.mark.parametrize("option", ["--data=NAME=", "--mount="])
@pytest.mark.parametrize("way", ["{caller} {run} srun", "{run} {caller} srun"])
def test_a_task_inherits_what_it_would_without_run(site, way, option):
    file = site.box.put("inherited", b"data")
    runs = {"plain": "", "cached": f"swarmcache run {option}{file} --"}
    steps = (
        f"{way.format(caller=shlex.join(CALLER), run=run)} {shlex.join(PROBE)} >{name}"
        for name, run in runs.items()
    )

    _, output = site.submit("\n".join([*steps, "echo the end"]), f"--chdir={site.shared}")
    wait_for_text(output, "the end\n")

    assert differences(*((site.shared / name).read_bytes() for name in runs)) == {}


def test_the_wrapper_knows_each_option_of_this_srun(site):
    # getopt lists all options as the meanings of an empty abbreviation.
    options = re.findall(r"'(--[\w-]+)'", site.shell("srun --=").stderr)
    flags = [option for option in options if parse([option, "word"])[0].command]

    errors = site.shell(f"for option in {' '.join(options)}; do srun $option; done").stderr

    with_value = re.findall(r"'(--[\w-]+)' requires an argument", errors)
    assert "--whole" in flags
    assert set(with_value) == set(options) - set(flags)
