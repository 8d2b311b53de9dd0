"""Known differences that the manual's table does not allow, each with a shrunk job.

They are strict: the job, and each seed that is listed with it, must fail in just this way.
"""

from dataclasses import dataclass, field

from tests.generated_jobs.generator import SET, VENV
from tests.generated_jobs.jobs import Entry, Job, Step, Way, request, start
from tests.generated_jobs.trees import SITE_PACKAGES

DATA, TWIN, RENAMED = f"{SET}/ref.fa", f"{SET}/twin.fa", f"{SET}/renamed"
LABELS = f"{SET}/labels.csv"
PACKAGE = f"{VENV}/{SITE_PACKAGES}/package"
INDEX, LINK = f"{PACKAGE}/index", f"{PACKAGE}/sub/up"
ENVIRONMENT = (Entry(VENV, "venv"), Entry(INDEX, size=30), Entry(LINK, "link", target="../index"))


@dataclass(frozen=True)
class ExpectedFailure:
    """``kind``: that of the job's fault. ``seeds``: the step and kind of each one's fault.

    ``plain_with``: for a seed whose only fault is that a release did better, that release.
    """

    reason: str
    job: Job
    kind: str
    seeds: dict[int, tuple[int, str]]
    plain_with: dict[int, str] = field(default_factory=dict)


EXPECTED_FAILURES = {
    "replaced file": ExpectedFailure(
        "`get` leaves a file that the job has replaced, and prints the path of the newer original",
        Job(
            "own",
            (Entry(DATA, size=40), Entry(LABELS, size=30)),
            (
                start(Way("data-file", "F", (DATA,))),
                Step("replace", "F", DATA),
                Step("source-replace", name=DATA),
                request("get-list", "G", LABELS, DATA),
                Step("read", "F", DATA),
            ),
        ),
        "content through data-file",
        {701362: (10, "content through data-file")},
    ),
    "link out of a subdirectory": ExpectedFailure(
        "The subdirectory's request turns the link into a copy, which misses the job's edit",
        Job(
            "permanent",
            ENVIRONMENT,
            (
                start(),
                request("env-command", "E", VENV),
                request("get-directory", "G", f"{PACKAGE}/sub"),
                Step("replace", "E", INDEX),
                Step("read", "E", LINK),
            ),
        ),
        "content through env-command",
        {
            700443: (31, "plain with 0.4.0: some links differ, through get-copy"),
            700902: (45, "content through env"),
            701325: (56, "content through env-command"),
        },
        {700443: "0.4.0"},
    ),
    "absolute dangling link": ExpectedFailure(
        "It still leads to the file server, so it and the copy disagree on a target that appears",
        Job(
            "permanent",
            (Entry(LINK, "link", target=f"/{INDEX}"),),
            (
                start(),
                request("get-directory", "D", PACKAGE),
                Step("write", "D", INDEX),
                Step("read", "D", LINK),
            ),
        ),
        "a missing entry through get-directory",
        {
            1798732860: (35, "a missing entry through get-directory"),
            1798733163: (60, "a missing entry through get-directory"),
        },
    ),
    "renamed hard link of a large file": ExpectedFailure(
        "It is a symbolic link in the copy, and so leads to the new version of the other name",
        Job(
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
        ),
        "content through get-directory",
        {700095: (16, "content through all-or-nothing")},
    ),
    "hidden edit of a shared copy": ExpectedFailure(
        "An edit that keeps size and mtime passes for the copy, so a `get` of it discards it",
        Job(
            "shared",
            (Entry(DATA, size=40),),
            (
                start(Way("data-directory", "D", (SET,))),
                request("get-directory", "G", SET),
                Step("replace", "G", DATA, ("same-size", "same-mtime")),
                request("get-file", "F", DATA),
            ),
        ),
        "a lost replace through get-directory",
        {
            700517: (11, "plain with 0.6.0: a later request resets an edit, through get-list"),
            1798733242: (70, "a lost replace through get-long-list"),
        },
        {700517: "0.6.0"},
    ),
    "write that only a hard link keeps": ExpectedFailure(
        "The copy of a single file has no second name, so replacing it discards an earlier write",
        Job(
            "own",
            (Entry(DATA, size=40), Entry(TWIN, "hard-link", target=DATA)),
            (
                start(Way("data-file", "F", (DATA,))),
                Step("move", "F", TWIN, ("renamed",)),
                Step("append", "F", DATA),
                Step("replace", "F", DATA),
            ),
        ),
        "a lost append through data-file",
        {701112: (68, "a lost append through all-or-nothing")},
    ),
}


def expected_of(seed):
    """The expected failure that lists a seed, or None."""
    return next((each for each in EXPECTED_FAILURES.values() if seed in each.seeds), None)
