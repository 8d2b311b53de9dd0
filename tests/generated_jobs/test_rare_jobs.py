"""Shrunk jobs from long runs: rare cases of the manual's table, and the expected failures."""

import pytest

from tests.generated_jobs.comparison import compare
from tests.generated_jobs.expected_failures import EXPECTED_FAILURES
from tests.generated_jobs.generator import SET, VENV
from tests.generated_jobs.jobs import Entry, Job, Step, Way, request, start
from tests.generated_jobs.trees import SITE_PACKAGES

pytestmark = pytest.mark.slow

DATA, TWIN, RENAMED = f"{SET}/ref.fa", f"{SET}/twin.fa", f"{SET}/renamed"
LABELS = f"{SET}/labels.csv"
PACKAGE = f"{VENV}/{SITE_PACKAGES}/package"
INDEX, LINK = f"{PACKAGE}/index", f"{PACKAGE}/sub/up"
ENVIRONMENT = (Entry(VENV, "venv"), Entry(INDEX, size=30), Entry(LINK, "link", target="../index"))
TOOL = f"{SET}/run.sh"
FILES = (Entry(DATA, size=40), Entry(LABELS, size=30), Entry(TOOL, size=30, mode=0o750))

RENAMED_COPY = Job(
    "permanent",
    FILES,
    (
        start(),
        request("get-file", "F", TOOL),
        Step("move", "F", TOOL, ("renamed",)),
        Step("cp", "F", RENAMED),
    ),
)
SHARED_MOUNT = Job(
    "shared",
    ENVIRONMENT,
    (
        start(Way("mount-directory", "M", (SET,)), Way("env", "E", (VENV,))),
        Step("append", "M", INDEX),
    ),
)
REPLACED_TWIN = Job(
    "permanent",
    (*FILES, Entry(TWIN, "hard-link", target=DATA)),
    (
        start(),
        request("get-directory", "D", SET),
        Step("source-replace", name=DATA, how=("pause",)),
        Step("source-replace", name=TOOL),
        request("get-file", "F", TOOL),
        Step("walk", "D", SET),
    ),
)
SHORTENED_TWIN = Job(
    "permanent",
    (Entry(DATA, size=2 << 20), Entry(TWIN, "hard-link", target=DATA)),
    (
        start(),
        request("get-directory", "D", SET),
        Step("source-write", name=DATA),
        request("get-directory", "G", SET),
        Step("walk", "G", SET),
    ),
)
MOUNTED_SIBLING = Job(
    "permanent",
    FILES,
    (
        start(),
        request("get-directory", "D", SET),
        start(Way("prefetch", "P", (SET,)), Way("mount-part", "M", (SET, DATA))),
        Step("source-replace", name=DATA),
        request("get-file", "F", DATA),
        Step("walk", "F", SET),
    ),
)
REMOVED_LINK = Job(
    "permanent",
    (*ENVIRONMENT, Entry(f"{PACKAGE}/data", size=40)),
    (
        start(),
        request("get-directory", "D", PACKAGE),
        Step("source-remove", name=LINK),
        Step("source-write", name=INDEX),
        Step("source-write", name=f"{PACKAGE}/data"),
        request("get-file", "F", f"{PACKAGE}/data"),
        Step("read", "D", LINK),
    ),
)
RESET_MODE = Job(
    "kept",
    FILES,
    (
        start(),
        request("get-directory", "D", SET),
        Step("replace", "D", TOOL),
        request("get-directory", "G", SET),
        Step("write", "D", TOOL),
        Step("stat", "D", TOOL),
    ),
)
REPLACED_FILE = Job(
    "own",
    (Entry(DATA, size=40), Entry(LABELS, size=30)),
    (
        start(Way("data-file", "F", (DATA,))),
        Step("replace", "F", DATA),
        Step("source-replace", name=DATA),
        request("get-list", "G", LABELS, DATA),
        Step("read", "F", DATA),
    ),
)
LINK_OUT_OF_SUBDIRECTORY = Job(
    "permanent",
    ENVIRONMENT,
    (
        start(),
        request("env-command", "E", VENV),
        request("get-directory", "G", f"{PACKAGE}/sub"),
        Step("replace", "E", INDEX),
        Step("read", "E", LINK),
    ),
)
ABSOLUTE_DANGLING_LINK = Job(
    "permanent",
    (Entry(LINK, "link", target=f"/{INDEX}"),),
    (
        start(),
        request("get-directory", "D", PACKAGE),
        Step("write", "D", INDEX),
        Step("read", "D", LINK),
    ),
)
RENAMED_LARGE_TWIN = Job(
    "permanent",
    (Entry(DATA, size=2 << 20), Entry(TWIN, "hard-link", target=DATA)),
    (
        start(),
        request("get-directory", "D", SET),
        Step("move", "D", TWIN, ("renamed",)),
        Step("source-replace", name=DATA),
        request("get-file", "F", DATA),
        Step("read", "D", RENAMED),
    ),
)
REPLACED_FIRST_NAME = Job(
    "permanent",
    (Entry(DATA, size=2 << 20), Entry(TWIN, "hard-link", target=DATA)),
    (
        start(),
        request("get-directory", "D", SET),
        Step("replace", "D", DATA, ("pause", "old-mtime")),
        request("get-file", "F", DATA),
        Step("read", "D", TWIN),
    ),
)
WRITE_THROUGH_ABSOLUTE_LINK = Job(
    "permanent",
    (Entry(LINK, "link", target=f"/{INDEX}"),),
    (
        start(),
        request("get-directory", "D", PACKAGE),
        Step("write", "D", LINK),
        Step("read", "D", INDEX),
    ),
)
EDITED_FILE = Job(
    "own",
    FILES,
    (
        start(Way("data-directory", "D", (SET,))),
        Step("append", "D", DATA),
        Step("source-write", name=DATA),
        request("get-directory", "G", SET),
        Step("read", "D", DATA),
    ),
)
PARENT_OF_TREE = Job(
    "own",
    (Entry(f"{SET}/sub/a.txt", size=20),),
    (
        start(Way("data-directory", "D", (f"{SET}/sub",))),
        Step("source-write", name=f"{SET}/sub/a.txt"),
        request("get-directory", "G", SET),
        Step("read", "D", f"{SET}/sub/a.txt"),
    ),
)
ALLOWED = {
    "parent of a tree": (PARENT_OF_TREE, "A copy misses later changes"),
    "edited file": (EDITED_FILE, "A copy misses later changes"),
    "renamed copy": (RENAMED_COPY, "Modes"),
    "shared mount": (SHARED_MOUNT, "Mounted files are read-only"),
    "removed link": (REMOVED_LINK, "A copy misses later changes"),
    "reset mode": (RESET_MODE, "A later request resets an edit"),
    "replaced file": (REPLACED_FILE, "A copy misses later changes"),
    "link out of a subdirectory": (LINK_OUT_OF_SUBDIRECTORY, "A link can miss a write"),
    "absolute dangling link": (ABSOLUTE_DANGLING_LINK, "A link can miss a write"),
    "write through an absolute link": (WRITE_THROUGH_ABSOLUTE_LINK, "A link can miss a write"),
}


@pytest.mark.parametrize(("job", "row"), ALLOWED.values(), ids=ALLOWED)
def test_a_rare_job_differs_as_its_row_says(check, job, row):
    """Any walk also meets the read-only modes of shared copies."""
    assert {row} <= {used for used, _ in check(job).allowed} <= {row, "Modes"}


@pytest.mark.parametrize(
    "job",
    [SHORTENED_TWIN, RENAMED_LARGE_TWIN, REPLACED_FIRST_NAME],
    ids=["shortened", "renamed", "replaced"],
)
def test_the_second_name_of_a_large_file_acts_as_a_hard_link(check, job):
    assert {used for used, _ in check(job).allowed} <= {"Modes"}


@pytest.mark.parametrize("job", [REPLACED_TWIN, MOUNTED_SIBLING], ids=["twin", "mounted"])
def test_an_outdated_sibling_of_a_running_job_stays_a_file(check, job):
    assert {used for used, _ in check(job).allowed} <= {"Modes"}


@pytest.mark.parametrize("expected", EXPECTED_FAILURES.values(), ids=EXPECTED_FAILURES)
def test_an_expected_failure_still_fails_in_its_way(node, expected):
    fault = compare(node, expected.job).fault

    assert fault is not None, "it passes: move its job to test_known_faults.py"
    assert fault.kind == expected.kind, fault.text
    pytest.xfail(expected.reason)
