"""Jobs that a release has got wrong, written out in the format of the generated ones."""

import pytest

from tests.generated_jobs.generator import MANY, SET, VENV
from tests.generated_jobs.jobs import Entry, Job, Step, Way, request, start
from tests.generated_jobs.trees import SITE_PACKAGES

pytestmark = pytest.mark.slow

DATA, INDEX, IMAGES = f"{SET}/ref.fa", f"{SET}/ref.fa.fai", f"{SET}/images"
FILES = (Entry(DATA, size=40), Entry(INDEX, size=30))

LOST_EDIT = Job(
    "own",
    FILES,
    (
        start(Way("data-directory", "D", (SET,))),
        Step("replace", "D", DATA, ("pause",)),
        Step("replace", "D", INDEX, ("old-mtime", "read-only")),
        request("get-directory", "G", SET),
    ),
)
BROKEN_ENVIRONMENT = Job(
    "permanent",
    (Entry(VENV, "venv"), Entry(f"{VENV}/{SITE_PACKAGES}/package/__init__.py", size=20)),
    (
        start(),
        request("env-command", "E", VENV),
        request("all-or-nothing", "G", VENV, action="other-job"),
        Step("python", "E", VENV),
    ),
)
OLD_INDEX = Job(
    "permanent",
    (*FILES, Entry(MANY, "many", 999)),
    (
        start(),
        request("get-list", "OLD", DATA, INDEX),
        Step("source-write", name=DATA),
        Step("source-write", name=INDEX),
        request("get-long-list", "NEW", DATA, f"{MANY}/*"),
        Step("read", "NEW", DATA),
        Step("read", "NEW", INDEX),
    ),
)
HIDDEN_DIRECTORY = Job(
    "own",
    (*FILES, Entry(f"{IMAGES}/a.png", size=20)),
    (
        start(Way("data-file", "F", (DATA,)), Way("data-directory", "D", (IMAGES,))),
        Step("walk", "F", SET),
        Step("resolve", "F", f"{IMAGES}/a.png"),
    ),
)


@pytest.mark.parametrize("daemon", ["own", "shared"])
@pytest.mark.parametrize(
    "later",
    [request("get-file", "F", DATA), request("get-long-list", "F", DATA, f"{MANY}/*")],
    ids=["file", "list"],
)
def test_an_edit_with_the_old_size_and_mtime_is_saved_before_a_get_resets_it(check, daemon, later):
    steps = (
        start(Way("data-directory", "D", (SET,))),
        request("get-directory", "G", SET),
        Step("replace", "G", DATA, ("same-size", "same-mtime")),
        later,
    )

    assert not check(Job(daemon, (FILES[0], Entry(MANY, "many", 999)), steps)).originals


def test_an_edit_by_rename_is_saved_before_a_get_resets_it(check):
    assert not check(LOST_EDIT).originals


def test_all_or_nothing_leaves_the_environment_of_another_job_alone(check):
    assert not check(BROKEN_ENVIRONMENT).originals


def test_a_long_list_puts_no_new_data_beside_an_old_index(check):
    assert not check(OLD_INDEX).originals


def test_a_cached_directory_beside_a_data_file_is_a_directory(check):
    assert not check(HIDDEN_DIRECTORY).originals
