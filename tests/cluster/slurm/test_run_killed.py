"""What is left of a job that Slurm kills goes with an epilog, or else with the user's next job."""

import os
import re
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from testbed.box import wait_until
from testbed.slurm import TIMEOUT_S, UID
from tests.support.reference import DOCS
from tests.support.run.run_site import SCRATCH, SCRATCH_MIB, copies_in, site_with, wait_for_text

pytestmark = [pytest.mark.box, pytest.mark.slow]

EPILOG = Path(sys.executable).parent / "swarmcache-slurm-epilog"
STUBBORN_TASK = """bash -c 'trap "" TERM; echo working on $D $(realpath $D); sleep 1000'"""
KILL_SWARM = (
    "scancel --signal=KILL $SLURM_JOB_ID.0; while squeue -hs | grep -q swarmcac; do :; done"
)


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with site_with(2, tmp_path_factory.mktemp("killed"), KillWait="1") as site:
        yield site


@pytest.fixture(scope="module")
def site_with_epilog(tmp_path_factory):
    with site_with(2, tmp_path_factory.mktemp("epilog"), KillWait="1", Epilog=str(EPILOG)) as site:
        yield site


def outlast_kill_wait(site, options, before=""):
    """Cancel a job that leaves all its files. Returns its output when Slurm has ended it."""
    run = f"swarmcache run {options} -- srun {STUBBORN_TASK}"
    job, output = site.submit(f"{before}\n{run}")
    text = wait_for_text(output, "working", 2)
    site.slurm.call("scancel", job)
    wait_until(lambda: not site.slurm.jobs(), TIMEOUT_S, "the job to end")
    return text


def paths_in(text):
    return re.findall("working on (.*)", text)


def on_all_nodes(site, pattern):
    roots = (Path(f"/proc/{node.keeper.pid}/root{SCRATCH}") for node in site.box.nodes)
    return [path for root in roots for path in root.glob(pattern)]


@pytest.mark.parametrize(
    ("options", "step", "ending"),
    [
        ([], "", ["scancel"]),
        # The first task of an array has an id of its own, and the last has that of the array.
        (["-N1", "--array=1-2", "--export=PATH,SLURM_CONF"], "", ["scancel"]),
        (["-N1", ":", "-N1"], "--het-group=0,1", ["scancel"]),
        ([], "", ["scontrol", "requeuehold"]),
    ],
    ids=["cancelled", "array", "heterogeneous", "requeued"],
)
def test_the_epilog_leaves_nothing_of_a_killed_job(site_with_epilog, options, step, ending):
    site = site_with_epilog
    file = site.box.put("outlasting", b"data")
    inputs = f"--cache-dir {SCRATCH}/own --data D={file}"
    script = f"swarmcache run {inputs} -- srun {step} {STUBBORN_TASK}"
    job, output = site.submit(script, "--open-mode=append", *options)
    wait_for_text(output, "working", 2)
    assert len(on_all_nodes(site, f"own/*/files/*{file}")) == 2

    site.slurm.call(*ending, job)

    wait_until(lambda: site.slurm.call("sinfo", "-h", "-o%t") == "idle\n", TIMEOUT_S, "idle nodes")
    site.slurm.wait_until_idle()
    assert site.leftovers() + on_all_nodes(site, "own/*") == []


def test_the_epilog_keeps_what_a_killed_job_has_written_for_the_next_job_to_name(site_with_epilog):
    site = site_with_epilog
    (case := site.box.export / "case").mkdir()
    site.box.put("case/input", b"data")
    write = "srun sh -c 'hostname >$D/checkpoint'; "
    run = f"swarmcache run --cache-dir {SCRATCH}/own --data D={case} -- bash"
    job, output = site.submit(f"{run} <<'END'\ntrap '' TERM; {write} srun {STUBBORN_TASK}\nEND")
    wait_for_text(output, "working", 2)

    site.slurm.call("scancel", job)

    site.slurm.wait_until_idle()
    wait_until(lambda: not on_all_nodes(site, "own/*.cache"), TIMEOUT_S, "the epilog")
    files = [path for path in on_all_nodes(site, "own/**/*") if path.is_file()]
    assert [path.read_text() for path in files] == ["node1\n", "node2\n"]

    text = wait_for_text(site.submit("swarmcache run -- true; echo exit $?")[1], "exit 0")
    (top,) = re.findall(rf"node1, node2: .* in (\S+/swarmcache-killed-{job}-\w+):", text)
    wait_for_text(site.submit(f"srun swarmcache rm {top}; echo exit $?")[1], "exit 0")
    assert on_all_nodes(site, "own/*") == []


def test_a_job_keeps_its_copies_if_only_its_swarm_is_killed(site):
    command = f"sh -c '{KILL_SWARM}; srun realpath -e $D'"
    _, output = site.submit(f"swarmcache run --data D={site.box.put('kept', b'data')} -- {command}")

    wait_until(lambda: not site.slurm.jobs(), TIMEOUT_S, "the job to end")

    assert len(copies_in(output.read_text(), "/kept")) == 2, output.read_text()
    wait_for_text(site.submit("swarmcache run -- true; echo exit $?")[1], "exit 0")
    site.wait_until_clean()


@contextmanager
def job_without_its_swarm(site, options="", padding=b""):
    """A job between two steps, with no process on the second node. It must still read its input."""
    name = os.urandom(4).hex()
    file, go = site.box.put(name, padding + b"own input\n"), site.shared / f"go-{name}"
    wait = f"echo waiting; until [ -e {go} ]; do sleep .1; done"
    command = f"sh -c '{KILL_SWARM}; {wait}; srun tail -n1 $D; echo ended'"
    _, output = site.submit(f"swarmcache run {options} --data D={file} -- {command}")
    wait_for_text(output, "waiting")
    try:
        yield
    finally:
        go.touch()
    assert wait_for_text(output, "ended").count("own input") == 2, output.read_text()


def test_a_job_whose_swarm_was_killed_keeps_its_paths_when_another_starts_and_is_killed(tmp_path):
    """The second job's agent and the admin's epilog both look for leftovers."""
    with site_with(2, tmp_path, KillWait="1", Epilog=str(EPILOG)) as site:
        site.slurm.call("scontrol", "update", "PartitionName=main", "OverSubscribe=FORCE:2")
        inputs = f"--data D={site.box.put('second', b'other input')}"
        with job_without_its_swarm(site):
            before = on_all_nodes(site, "swarmcache-*")
            job, output = site.submit(f"swarmcache run {inputs} -- srun {STUBBORN_TASK}")
            wait_for_text(output, "working", 2)

            site.slurm.call("scancel", job)

            wait_until(lambda: len(site.slurm.jobs()) == 1, TIMEOUT_S, "the second job to end")
            after = on_all_nodes(site, "swarmcache-*")
        assert sorted(after) == sorted(before)
        site.wait_until_clean()


def test_a_kept_cache_is_free_only_when_the_job_of_its_killed_swarm_has_ended(tmp_path):
    """The kept cache has room for the input of only one of the two jobs."""
    with site_with(2, tmp_path) as site:
        site.slurm.call("scontrol", "update", "PartitionName=main", "OverSubscribe=FORCE:2")
        padding = b"\n" * (SCRATCH_MIB // 3 << 20)
        inputs = f"--data D={site.box.put('second', padding)}"
        script = f"swarmcache run --keep-cache {inputs} -- srun realpath -e {{D}}; echo exit $?"

        with job_without_its_swarm(site, "--keep-cache", padding):
            during = wait_for_text(site.submit(script)[1], "exit 0")
        wait_until(lambda: not site.slurm.jobs(), TIMEOUT_S, "the first job to end")
        after = wait_for_text(site.submit(script)[1], "exit 0")

        assert "so this job's cache is not kept" in during
        assert ["-kept/" in copy for copy in copies_in(during, "/second")] == [False, False]
        assert ["-kept/" in copy for copy in copies_in(after, "/second")] == [True, True]


def test_the_next_job_at_once_gets_the_paths_of_a_killed_one_and_removes_its_files(site):
    options = f"--data D={site.box.put('requeued', b'data')}"
    killed = outlast_kill_wait(site, options)
    assert all(map(site.files_on, site.box.nodes))

    task = "bash -c 'echo working on $D $(realpath $D)'"
    _, output = site.submit(f"swarmcache run {options} -- srun {task}; echo exit $?")

    assert paths_in(wait_for_text(output, "exit 0")) == paths_in(killed)
    assert site.leftovers() == []


def test_the_next_job_finds_the_cache_of_a_killed_one_in_another_directory(site):
    file = site.box.put("elsewhere", b"data")
    outlast_kill_wait(site, f"--cache-dir {SCRATCH}/other --data D={file}")
    assert len(on_all_nodes(site, f"other/*/files/*{file}")) == 2

    wait_for_text(site.submit("swarmcache run -- true; echo exit $?")[1], "exit 0")

    assert on_all_nodes(site, "other/*") == []


def clean_up_recipe():
    return re.search(r"sbatch --dependency[^`]*", (DOCS / "reference/run.md").read_text())[0]


def test_the_clean_up_job_of_the_manual_removes_the_files_of_a_killed_job(site):
    outlast_kill_wait(site, f"--data D={site.box.put('cleaned', b'data')}", clean_up_recipe())

    assert site.leftovers() == []


def test_the_clean_up_job_of_the_manual_leaves_the_queue_if_the_job_succeeds(site):
    wait_for_text(site.submit(clean_up_recipe())[1], "Submitted batch job")

    wait_until(lambda: not site.slurm.jobs(), TIMEOUT_S, "Slurm to cancel the clean-up job")


def test_the_epilog_removes_the_files_of_a_killed_job_and_spares_those_in_use(tmp_path):
    with site_with(2, tmp_path, KillWait="1", Epilog=str(EPILOG)) as site:
        file, go = site.box.put("model", b"weights"), site.shared / "go"
        wait = f"echo waiting; until [ -e {go} ]; do sleep .1; done; cat $(realpath $D)"
        command = ["swarmcache", "run", "--keep-cache", "--data", f"D={file}", "sh", "-c", wait]
        other = site.first.start(command, env=site.env, uid=UID)
        wait_for_text(other.stdout_file, "waiting")
        in_use = set(site.files_on(site.first))

        killed = outlast_kill_wait(site, f"--cache-dir {SCRATCH}/other --data D={file}")

        assert killed.count(f" {SCRATCH}/other/") == 2
        assert on_all_nodes(site, "other/*") == []
        assert [set(site.files_on(node)) for node in site.box.nodes] == [in_use, set()]
        go.touch()
        wait_for_text(other.stdout_file, "weights")
        site.slurm.wait_until_idle()  # no node is drained
