"""`run --mount --max-stale` shows the earlier state of an input or the current one, never both."""

import subprocess

import pytest

from tests.support.run.jobs import node, run
from tests.support.run.mounts import crowd, put

__all__ = ["node"]  # fixture

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("user_namespaces")]


@pytest.mark.parametrize(
    ("change", "state"),
    [("mv few/a many/", "new"), ("echo >>few/log; echo >few/other.tmp; echo >many/more", "old")],
)
def test_only_a_change_outside_the_wholes_costs_a_scan(tmp_path, node, change, state):
    crowd(tmp_path / "set/many")
    put(tmp_path / "set", "few/a", "few/log")
    (tmp_path / "set/many/state").write_text("old")
    task = ["--mount=set", "--max-stale=1h", "--exclude=log", "--exclude=*.tmp"]
    task += ["sh", "-c", "cat set/many/state; test ! -w set/many/state"]
    run(tmp_path, *task, socket=node.socket)
    (tmp_path / "set/many/state").write_text("new")
    subprocess.run(["sh", "-ec", change], cwd=tmp_path / "set", check=True)

    done = run(tmp_path, *task, socket=node.socket)

    assert (done.stdout, done.returncode) == (state, 0), done.stderr
