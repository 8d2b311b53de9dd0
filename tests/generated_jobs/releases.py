"""Earlier releases, built from git, and the rule that a job which worked with one still works."""

import functools
import shutil
import subprocess
import sys

from testbed.box import REPOSITORY
from tests.compat.releases import since
from tests.generated_jobs import ways
from tests.generated_jobs.comparison import Fault
from tests.generated_jobs.contradictions import is_contradicted, is_raced_link
from tests.generated_jobs.jobs import is_within

COMMITS = {release.version: release.commit for release in since("0.4.0")}


def build(release):
    """Return the bin directory of a release. It is built on first use."""
    venv = REPOSITORY / "build/releases" / release
    if not (venv / ".ready").exists():
        shutil.rmtree(venv, ignore_errors=True)
        subprocess.run([sys.executable, "-m", "venv", "--without-pip", venv], check=True)

        source = venv / "source.tar.gz"
        archive = ["archive", "--prefix=source/", f"--output={source}", COMMITS[release]]
        subprocess.run(["git", "-C", REPOSITORY, *archive], check=True)
        pip = [sys.executable, "-m", "pip", "--python", venv / "bin/python"]
        subprocess.run([*pip, "install", "--quiet", source], check=True)
        (venv / ".ready").touch()
    return venv / "bin"


def supports(node, job):
    """Whether an installation has all the options of `run` that a job uses."""
    words = [word for way in job.ways for word in ways.OPTIONS_OF_RUN.get(way.kind, ())]
    return all(f"  {word.partition('=')[0]} " in _help_of_run(node.swarmcache) for word in words)


@functools.cache
def _help_of_run(swarmcache):
    return subprocess.check_output([swarmcache, "run", "--help"], text=True)


def comparable(job, result):
    """The allowed differences of a run that a release may have been free of."""
    if any(way.kind == "no-wait" for way in job.ways):
        return []  # Whether a step meets the original or the copy is a race.

    return [(row, each) for row, each in result.allowed if not is_raced_link(job, each.name)]


def regression(job, now, then, release):
    """A fault for the first outcome that was plain with a release and is not now, or None."""
    # After a step that only one of the two runs has made, their models differ.
    end = min(now.done ^ then.done, default=len(job.steps))
    if then.fault:
        end = min(end, then.fault.step - 1)

    for row, difference in comparable(job, now):
        is_lost = difference.step <= end and _was_plain(job, difference, then)
        if is_lost and not is_contradicted(release, job, row, difference):
            kind = f"plain with {release}: {row.lower()}, through {difference.place.way.kind}"
            return Fault(kind, str(difference), difference.step)
    return None


def _was_plain(job, difference, then):
    """Contents are compared entry by entry, and anything else only if the whole step was plain."""
    # An original is plain, but is no copy.
    if difference.step not in then.done or difference.place.way.place in then.originals:
        return False

    in_originals = [step for step in job.steps[: difference.step] if step.place in then.originals]
    if any(step.changes(difference.name) for step in in_originals):
        return False

    differed = [each for _, each in then.allowed if each.step == difference.step]
    if difference.aspect == "content":
        return not any(is_within(difference.name, each.name) for each in differed)
    return not differed
