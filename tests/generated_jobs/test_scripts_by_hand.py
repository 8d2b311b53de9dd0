"""A script that stages by hand gives its plain result under `--mount`, or saves its results."""

import os
import subprocess

import pytest

from tests.generated_jobs.by_hand import generate
from tests.generated_jobs.trees import TEAM
from tests.support.tools import installed

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("user_namespaces")]


def contents(top):
    files = (path for path in top.rglob("*") if path.is_file())
    return {str(path.relative_to(top)): path.read_text() for path in files}


def run_script(node, files, script, *, mounts):
    root = node.through_link(node.make_directory(node.uid))
    project, home, scratch = root / "project", root / "home", root / "scratch"
    for name, text in files.items():
        (project / name).parent.mkdir(parents=True, exist_ok=True)
        (project / name).write_text(text)
        os.utime(project / name, (10**9, 10**9))
    home.mkdir()
    scratch.mkdir()
    (home / "job.sh").write_text(script)

    identity = {}
    if node.uid is not None:
        identity = {"user": node.uid, "group": node.uid, "extra_groups": [TEAM]}
        subprocess.run(["chown", "-R", f"{node.uid}:{node.uid}", root], check=True)

    run = [node.swarmcache, "run", f"--cache-dir={root}/cache", f"--mount={project}"]
    done = subprocess.run(
        [*(run if mounts else ()), "bash", "job.sh", project],
        env=node.variables(home, "/no/daemon") | {"TMPDIR": str(scratch)},
        cwd=home,
        capture_output=True,
        text=True,
        check=False,
        **identity,
    )
    return done, contents(project), set(contents(home).values())


@pytest.mark.parametrize("seed", range(30))
def test_the_results_arrive_or_are_saved(node, seed):
    installed("rsync")
    files, script = generate(seed)
    _, expected, _ = run_script(node, files, script, mounts=False)

    done, found, saved = run_script(node, files, script, mounts=True)

    report = f"{script}\n{done.stderr}"
    assert done.returncode in (0, 4), report
    assert ("saved in" in done.stderr) == (done.returncode == 4), report
    # After a refused `mv`, the script appends to the old file instead of creating a new one.
    kept = {line for text in (*found.values(), *saved) for line in text.splitlines()}
    assert {line for text in expected.values() for line in text.splitlines()} <= kept, report
    if done.returncode == 0:
        # A refused removal or rename leaves the earlier version under its own name.
        differing = {name for name, text in expected.items() if found.get(name) != text}
        assert all(expected[name] in files.values() for name in differing), report
