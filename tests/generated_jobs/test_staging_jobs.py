"""Staging jobs: some generated ones, and shrunk ones in which a release has lost an original."""

import pytest

from tests.generated_jobs.families import generate
from tests.generated_jobs.jobs import DAEMON_WITH_TWO_DISKS, Entry, Job, Step, Way, request, start
from tests.generated_jobs.staging.comparison import JUST_EMPTIED, compare
from tests.generated_jobs.staging.generator import (
    DATASET,
    IMAGES,
    LARGE_BYTES,
    MANY_FILES,
    NEW,
    OLD,
    PLANS,
    PROJECT,
    TOOLS,
    VENV,
)

pytestmark = pytest.mark.slow

SEEDS = range(-1, -1 - len(PLANS), -1)
WEIGHTS, INDEX, SAMPLES = f"{OLD}/weights.bin", f"{NEW}/index.bin", f"{PROJECT}/samples.csv"

OWN_COPY_OF_HARD_LINK = Job(
    "permanent",
    (Entry(WEIGHTS, size=LARGE_BYTES), Entry(INDEX, "hard-link", target=WEIGHTS)),
    (
        start(),
        request("get-directory", "P", PROJECT),
        Step("copy-out", "P", NEW, ("-r",)),
        Step("write", name="own/v2/index.bin"),
    ),
)
OWN_COPY_FROM_TWO_DISKS = Job(
    DAEMON_WITH_TWO_DISKS,
    (Entry(WEIGHTS, size=LARGE_BYTES), Entry(INDEX, size=LARGE_BYTES)),
    (
        start(),
        request("get-file", "F", WEIGHTS),
        request("get-file", "G", INDEX),
        request("get-directory", "P", PROJECT),
        Step("copy-out", "P", PROJECT, ("-r",)),
        Step("write", name="own/project/v1/weights.bin"),
        Step("write", name="own/project/v2/index.bin"),
    ),
)
LINK_OF_PROJECT = Job(
    "permanent",
    (Entry(f"{DATASET}/a.csv", size=40), Entry(f"{PROJECT}/data", "link", target="../datasets/v1")),
    (
        start(),
        request("get-directory", "P", PROJECT),
        Step("link", "P", f"{PROJECT}/data"),
        Step("copy-back", name=PROJECT, how=("-r", "work/*")),
    ),
)
CHANGED_ORIGINAL = Job(
    "permanent",
    (Entry(SAMPLES, size=40),),
    (
        start(),
        request("get-file", "F", SAMPLES),
        Step("link", "F", SAMPLES),
        Step("source-append", name=SAMPLES),
        Step("copy-back", name=PROJECT, how=("work/*",)),
    ),
)
LINKED_ENVIRONMENT = Job(
    "own",
    (Entry(VENV, "venv"), Entry(f"{VENV}/bin/tool", "script", target=f"/{VENV}/bin/python")),
    (
        start(Way("env", "E", (VENV,))),
        Step("link", "E", VENV),
        Step("copy-back", name=PROJECT, how=("-r", "work/*")),
    ),
)
REMOVED_ENVIRONMENT = Job(
    "own",
    (Entry(VENV, "venv"),),
    (start(Way("env", "E", (VENV,))), Step("empty-scratch"), Step("remove-copy", "E")),
)
MIRROR_OF_EMPTIED_MOUNT = Job(
    "own",
    (Entry(IMAGES, "many", MANY_FILES), Entry(TOOLS, "venv")),
    (
        start(Way("mount-directory", "M", (PROJECT,)), Way("env", "E", (TOOLS,))),
        Step("stage-in", name=IMAGES, how=(JUST_EMPTIED,)),
        Step("mirror", name=IMAGES),
    ),
)
REFUSED_RESULT = Job(
    "own",
    (Entry(SAMPLES, size=30),),
    (
        start(Way("mount-directory", "M", (PROJECT,))),
        Step("append", name="work/samples.csv"),
        Step("source-append", name=SAMPLES),
        Step("copy-back", name=PROJECT, how=("work/*",)),
    ),
)
SHRUNK_JOBS = [
    pytest.param(REFUSED_RESULT, id="refused result"),
    pytest.param(OWN_COPY_OF_HARD_LINK, id="own copy of a hard link", marks=pytest.mark.smoke),
    pytest.param(OWN_COPY_FROM_TWO_DISKS, id="own copy from two disks"),
    pytest.param(LINK_OF_PROJECT, id="link of a project", marks=pytest.mark.smoke),
    pytest.param(CHANGED_ORIGINAL, id="changed original"),
    pytest.param(LINKED_ENVIRONMENT, id="linked environment"),
    pytest.param(REMOVED_ENVIRONMENT, id="removed environment"),
    pytest.param(MIRROR_OF_EMPTIED_MOUNT, id="mirror of an emptied mount"),
]


@pytest.mark.parametrize("seed", SEEDS)
def test_a_generated_job_loses_no_original(check, seed):
    check(generate(seed), seed, compare)


@pytest.mark.parametrize("job", SHRUNK_JOBS)
def test_a_shrunk_job_runs_each_step_and_loses_no_original(check, job):
    result = check(job, compare=compare)

    assert result.done == set(range(len(job.steps)))
    assert not result.originals
