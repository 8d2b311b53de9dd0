"""`run` in the jobs of a real Grid Engine, without permanent daemons and without ssh."""

import os
import re

import pytest

from testbed.box import REPOSITORY, wait_until
from testbed.grid_engine import SCRATCH, TIMEOUT_S, USER

pytestmark = [pytest.mark.box, pytest.mark.slow]

SIZE_BYTES = 3 << 20
# Runs its arguments once on each host of the job, which fills a host that has one slot.
ON_ALL_HOSTS = """
for host in $(tail -n +2 "$PE_HOSTFILE" | cut -d " " -f 1); do qrsh -inherit $host "$@" & done
"$@"
wait
"""


@pytest.fixture
def model(engine):
    (engine.home / "everywhere").write_text(ON_ALL_HOSTS)
    return engine.box.put(f"model-{os.urandom(4).hex()}", os.urandom(SIZE_BYTES))


def paths_in(output):
    return re.findall(r"^/\S+$", output, re.MULTILINE)


def wait_until_clean(engine):
    """Wait until the user has neither a process nor a copy on any node."""
    script = f"pgrep -u {USER}; find {SCRATCH} -user {USER}"

    def is_clean():
        outputs = (node.run(["sh", "-c", script], check=False).stdout for node in engine.box.nodes)
        return not any(outputs)

    wait_until(is_clean, TIMEOUT_S, "clean nodes")


def test_qrsh_starts_the_agents_and_leaves_the_job_its_slots(engine, model):
    script = f"swarmcache run --data M={model} -- sh everywhere realpath {{M}}"

    output = engine.result(engine.qsub(script, "-pe", "mpi", "3"))

    assert [path.startswith(SCRATCH) for path in paths_in(output)] == [True] * 3, output
    assert "ssh" not in output
    assert engine.box.file_server.bytes_read(model) < 2 * SIZE_BYTES
    wait_until_clean(engine)


def test_no_agent_takes_the_only_slot_of_a_host(engine, model):
    engine.add_parallel_environment("tight", job_is_first_task=True)
    script = f"swarmcache run --mount {model} -- sh everywhere realpath {model}"

    output = engine.result(engine.qsub(script, "-pe", "tight", "2"))

    assert paths_in(output) == [str(model)] * 2, output
    assert "tight lacks 'job_is_first_task FALSE'" in output
    assert "node2: has no links to its copies, so it reads the originals" in output


def test_a_second_swarm_of_the_job_takes_no_slot(engine, model):
    script = f"swarmcache start; swarmcache run --data M={model} -- sh everywhere realpath {{M}}"

    output = engine.result(engine.qsub(f"{script}; swarmcache stop", "-pe", "mpi", "2"))

    assert len(paths_in(output)) == 2, output
    assert "another 'run' or 'start' of this job uses it" in output


def test_the_tasks_of_an_array_share_a_copy_that_outlasts_the_first(engine, model):
    other = engine.box.put("other", b"for the daemon of the last task")
    (engine.home / "task").write_text(f"""
        stat -c %d:%i {model} > copy.$SGE_TASK_ID
        until [ -s copy.1 ] && [ -s copy.2 ]; do sleep .2; done
        [ $SGE_TASK_ID = 2 ] || exit 0
        while [ -e {SCRATCH}/$JOB_ID.1.all.q ]; do sleep .2; done
        swarmcache get --strict {other}
    """)
    script = f"swarmcache run --share sweep --mount {model} -- sh task"

    output = engine.result(engine.qsub(script, "-t", "1-2", "-l", "h=node1"))

    assert (engine.home / "copy.1").read_text() == (engine.home / "copy.2").read_text()
    assert paths_in(output)[0].startswith(f"{SCRATCH}/swarmcache-"), output
    assert engine.box.file_server.bytes_read(model) == SIZE_BYTES
    wait_until_clean(engine)


def test_a_task_that_cannot_share_its_disk_says_so(engine, request):
    node = engine.box["node3"]
    node.run(["chmod", "755", SCRATCH])
    request.addfinalizer(lambda: node.run(["chmod", "1777", SCRATCH]))

    output = engine.result(engine.qsub("swarmcache run --share alone -- true", "-l", "h=node3"))

    assert "each job on this node makes its own copies" in output


def test_with_the_guides_recipe_a_deleted_job_saves_its_files(engine, model):
    guide = (REPOSITORY / "docs/guides/launchers.md").read_text()
    recipe = re.search(r"#!/bin/bash\n[^`]*-notify[^`]*", guide)[0]
    script = recipe.replace("/nfs/ref/genome.fa", str(model))
    script = script.replace("./align.sh", "sh everywhere sh align")
    (engine.home / "align").write_text("hostname > $1.index; touch wrote.$(hostname); sleep 1000")
    job = engine.qsub(script, "-pe", "mpi", "2")
    wait_until(lambda: len(list(engine.home.glob("wrote.*"))) == 2, TIMEOUT_S, "the job's files")

    engine.as_user("qdel", job)

    output = engine.result(job)
    saved = engine.home.glob(f"swarmcache-saved-*/**/{model.name}.index")
    assert sorted(path.read_text() for path in saved) == ["node1\n", "node2\n"], output
    wait_until_clean(engine)
