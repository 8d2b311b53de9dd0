"""Runs the commands of the tutorial, and compares their output with what the page shows."""

import re

from tests.support.reference import DOCS

TUTORIAL = (DOCS / "start/tutorial.md").read_text()
ON_ONE_MACHINE = TUTORIAL[: TUTORIAL.index("## Run it on two Slurm nodes")]


def comparable(output):
    """The lines in any order, without what depends on the machine or its speed."""
    output = re.sub(r"slurmstepd.*freezer\.state.*\n|swarmcache: copying to .*\n", "", output)
    output = re.sub(r"cache in /\S+ \(.* free\)", "cache in DIRECTORY", output)
    output = re.sub(r"[\w.-]+: sort your", "HOST: sort your", output)
    output = re.sub(r"waited [\d.]+ s", "waited TIME", output)
    # Which task of the array reads from the file server depends on when Slurm starts each.
    output = re.sub(r"(?m)^task-.*", lambda line: re.sub(r"[\d.]+ \w*B", "SIZE", line[0]), output)
    return sorted(re.sub(r"[\w.-]+ read (?=\d)", "HOST read ", output).splitlines())


def follow(text, directory, shell):
    """`shell` runs a bash script and returns the finished process."""
    steps = re.findall(r"```bash\n([^`]*)```\n(?:\n```text\n([^`]*)```)?", text)
    assert len(steps) == text.count("```bash") > 0
    assert sum(bool(shown) for _, shown in steps) == text.count("```text")
    for commands, shown in steps:
        done = shell(f"set -e; cd '{directory}'; {{\n{commands}}} 2>&1; pwd >&2")
        assert not shown or comparable(done.stdout) == comparable(shown), done.stdout
        directory = done.stderr.strip()
        assert directory.startswith("/"), f"{commands}failed: {done.stdout}"
