"""What `run --mount` does with each entry of a project."""

import pytest

from swarmcache.directories.logic.layout import layout_of
from swarmcache.run.logic.mount_policy import Candidate, Project, Treatment, decide
from swarmcache.values.paths import with_ancestors

ORIGINAL, RECENT_WORK, ONE_MOUNT, COPY = Treatment
SITE = "work/venv/lib/python3.12/site-packages"
# The user has recently changed something in "work" and "metrics.csv".
TABLE = {
    "data/shard.tar": COPY,
    "data/excluded": ORIGINAL,
    "data/lock.mdb": ORIGINAL,
    "data/empty.lock": ORIGINAL,
    "data/db": ORIGINAL,
    "data/db-backup": COPY,
    "data/db-wal": ORIGINAL,
    "data/travel-journal": COPY,
    "uv.lock": COPY,
    ".git": ORIGINAL,
    ".gitignore": COPY,
    "metrics.csv": RECENT_WORK,
    "work": RECENT_WORK,
    "work/ckpt/last": RECENT_WORK,
    "workshop/notes": COPY,
    "work/named": COPY,
    "work/named/shard.tar": COPY,
    "work/named/.git": ORIGINAL,
    "work/named/excluded": ORIGINAL,
    "work/venv/pyvenv.cfg": COPY,
    SITE: COPY,
    f"{SITE}/six.py": COPY,
    f"{SITE}/__pycache__": COPY,
    f"{SITE}/__pycache__/six.pyc": COPY,
    f"{SITE}/tool": COPY,
    f"{SITE}/tool/__init__.py": COPY,
    f"{SITE}/tool-1.dist-info": COPY,
    f"{SITE}/tool-1.dist-info/RECORD": COPY,
    f"{SITE}/backports": COPY,
    f"{SITE}/backports/__init__.py": COPY,
    f"{SITE}/zope": COPY,
    f"{SITE}/zope/event": COPY,
    f"{SITE}/zope/event/__init__.py": COPY,
    "work/R/dplyr": COPY,
    "work/R/dplyr/DESCRIPTION": COPY,
    "work/R/dplyr/Meta/package.rds": COPY,
    "work/image": ONE_MOUNT,
    "work/image/.singularity.d/runscript": COPY,
    "work/image/etc/empty.lock": COPY,
}


def path_of(name):
    return f"/project/{name}".encode()


@pytest.mark.parametrize("is_project", [True, False])
def test_each_entry_gets_the_verdict_of_the_first_matching_rule(is_project):
    paths = {parent for name in TABLE for parent in with_ancestors(path_of(name))}
    directories = {path.rpartition(b"/")[0] for path in paths}
    layout = layout_of((path, path in directories) for path in sorted(paths))
    project = Project({path_of("work"), path_of("metrics.csv")}, {path_of("work/named")})

    verdicts = {
        name: decide(
            Candidate(path_of(name), "empty" in name, "excluded" in name),
            layout,
            project if is_project else Project(),
        )
        for name in TABLE
    }

    outside_projects = {name: COPY for name in TABLE if TABLE[name] is RECENT_WORK}
    assert verdicts == (TABLE if is_project else TABLE | outside_projects)
