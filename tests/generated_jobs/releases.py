"""Earlier releases, built from git, and the rule that a job which worked with one still works."""

import functools
import shutil
import subprocess
import sys

from testbed.box import REPOSITORY
from tests.generated_jobs import ways
from tests.generated_jobs.comparison import Fault

COMMITS = {"0.4.0": "f1e68dba", "0.5.0": "80994125", "0.6.0": "a6357d0a"}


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
    return result.allowed


def regression(job, now, then, release):
    """A fault for the first outcome that was plain with a release and is not now, or None."""
    differed = {(each.step, each.name, each.aspect) for _, each in then.allowed}
    hidden = {(each.step, each.name) for _, each in then.allowed}
    # After a step that only one of the two runs has made, their models differ.
    end = min(now.done ^ then.done, default=len(job.steps))
    if then.fault:
        end = min(end, then.fault.step - 1)

    for row, difference in comparable(job, now):
        step, name = difference.step, difference.name
        if step > end or step not in then.done or difference.place.way.place in then.originals:
            continue
        if (step, name, difference.aspect) in differed or (step, name, "content") in differed:
            continue
        if not any(step == other and name.startswith(f"{above}/") for other, above in hidden):
            kind = f"plain with {release}: {row.lower()}, through {difference.place.way.kind}"
            return Fault(kind, str(difference), step)
    return None
