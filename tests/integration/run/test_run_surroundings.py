"""What a job finds around a file of `--data`: its other copies, and new versions."""

import pytest

from tests.support.run.jobs import node, run
from tests.support.trees import write

__all__ = ["node"]  # fixture

pytestmark = pytest.mark.slow


@pytest.fixture(params=["own", "kept", "permanent"])
def run_job(request, tmp_path):
    """Runs a shell script with these options, under each kind of daemon."""
    socket = request.getfixturevalue("node").socket if request.param == "permanent" else None
    kept = ["--keep-cache"] if request.param == "kept" else []

    def run_job(*words):
        *options, script = words
        done = run(tmp_path, *kept, *options, "--", "sh", "-ec", script, socket=socket)
        assert done.returncode == 0, done.stderr
        return done

    return run_job


def test_a_directory_of_the_job_is_a_real_one_beside_its_file(run_job, tmp_path):
    write(tmp_path / "d", {"labels": "l", "index": "i", "images/a": "a"})
    task = "cd $(dirname {L}); find . -type f | sort | xargs; cat index"

    for directory in ("--data=I=d/images", "--prefetch=d/images"):
        done = run_job("--data=L=d/labels", directory, task)

        assert done.stdout == "./images/a ./labels\ni"

    assert "index" not in run_job("ls $(dirname $(swarmcache get --strict d/labels))").stdout


def test_get_renews_the_file_and_its_index_and_shows_other_copies(run_job, tmp_path):
    write(tmp_path, {"lists/train": "old", "lists/train.idx": "old", "audio/a": "a"})
    task = """printf newer | tee lists/train lists/train.idx >&2
        swarmcache get --strict lists/train audio >&2; cat {F} {F}.idx $(dirname {F})/../audio/a"""

    done = run_job("--data=F=lists/train", "--prefetch=lists/train.idx", task)

    assert done.stdout == "newernewera" and "saved" not in done.stderr


def test_get_below_a_neighbour_hides_nothing_else_in_it(run_job, tmp_path):
    names = ["labels", "images/a", "audio/x/1", "audio/x/2", "audio/y/3", "video/x/4", "video/5"]
    write(tmp_path / "d", {name: name[-1] for name in names})
    task = """swarmcache get --strict d/audio/x/1 d/video/x >&2
        cd $(dirname {L}); cat audio/*/* video/x/4 video/5"""

    done = run_job("--data=L=d/labels", "--data=I=d/images", task)

    assert done.stdout == "12345" and "saved" not in done.stderr


def test_beside_the_copies_of_other_jobs_a_job_sees_its_own_and_the_originals(node, tmp_path):
    write(tmp_path / "d", {"labels": "l", "index": "old", "images/a": "a"})
    node.get(tmp_path / "d/labels", tmp_path / "d/index")
    write(tmp_path / "d", {"index": "newer"})
    options = ["--data=L=d/labels", "--data=I=d/images"]

    task = "cd $(dirname {L}); cat index; find . -name a"

    done = run(tmp_path, *options, "sh", "-c", task, socket=node.socket)

    assert done.stdout == "newer./images/a\n"
