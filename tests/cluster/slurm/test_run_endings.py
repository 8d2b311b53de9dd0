"""A job that Slurm ends keeps its copies and daemons while it needs them, and leaves nothing."""

import os

import pytest

from swarmcache.run.logic.lifetime import SILENCE_MAX_S
from testbed.box import wait_until
from testbed.slurm import TIMEOUT_S, UID, is_older_than
from tests.support.run.run_site import copies_in, site_with, text_of, wait_for_text

pytestmark = [pytest.mark.box, pytest.mark.slow]

# After SIGTERM it waits for permission, reads its copy and saves that as a checkpoint.
TASK = """#!/bin/bash
trap 'ending=1' TERM
copy=$(swarmcache get --strict {model}) || exit
echo working
exec > {results}/log.$SLURMD_NODENAME 2>&1
until [ $ending ] && [ -e {go}.$SLURMD_NODENAME ]; do sleep .1; done
saved={results}/$SLURMD_NODENAME
swarmcache cp $copy $saved && swarmcache get --strict $saved
"""


class Training:
    """A task that saves a checkpoint when it is cancelled."""

    def __init__(self, site):
        name, self._site = os.urandom(4).hex(), site
        self.model = site.box.put(f"model-{name}", os.urandom(100_000))
        self._results, self._go = site.shared / name, site.shared / f"go-{name}"
        self._results.mkdir()
        os.chown(self._results, UID, UID)
        self.task = site.shared / f"task-{name}"
        self.task.write_text(TASK.format(model=self.model, results=self._results, go=self._go))
        self.task.chmod(0o755)

    def finish_on(self, node):
        """Let the task save its checkpoint, and wait until the node has removed its files."""
        assert self._site.files_on(node)
        self._go.with_suffix(f".{node.name}").touch()
        wait_until(lambda: not self._site.files_on(node), TIMEOUT_S, f"{node.name} to clean up")
        log = text_of(self._results / f"log.{node.name}")
        assert copies_in(log, self._results / node.name), log
        assert "swarmcache: " not in log
        assert (self._results / node.name).read_bytes() == self.model.read_bytes()


def nodes_with_tracker_first(site):
    on_first = any((each / "tracker").exists() for each in site.files_on(site.first))
    return site.box.nodes if on_first else site.box.nodes[::-1]


@pytest.fixture(scope="module", params=["cgroup", "linuxproc"])
def site(request, tmp_path_factory):
    tracking = f"proctrack/{request.param}"
    with site_with(2, tmp_path_factory.mktemp("endings"), ProctrackType=tracking) as site:
        # With linuxproc the job's own srun gets SIGTERM too and kills its step, unless it is an
        # orphan.
        site.orphans = request.param == "linuxproc"
        site.step = "(srun {} &); sleep 1000" if site.orphans else "srun {}"
        yield site


def test_a_cancelled_job_saves_its_checkpoint_on_each_node(site):
    """One node is done first. If it has the tracker, the other one still needs that."""
    training = Training(site)
    job, output = site.submit(f"swarmcache run -- sh -c '{site.step.format(training.task)}'; true")
    wait_for_text(output, "working", 2)
    # The orphaned srun is a process of the job on the first node, until all tasks have exited.
    nodes = site.box.nodes[::-1] if site.orphans else nodes_with_tracker_first(site)

    site.slurm.call("scancel", job)

    for node in nodes:
        training.finish_on(node)
    site.wait_until_clean()


def test_a_cancelled_job_saves_its_checkpoint_if_slurm_signals_all_its_processes(tmp_path):
    """The swarm's srun gets SIGTERM too, but cannot kill a step of a job that is ending."""
    if is_older_than(23, 11):
        pytest.skip("SignalChildrenProcesses needs Slurm 23.11; set WITH_SLURM")
    with site_with(2, tmp_path, cgroup_conf="SignalChildrenProcesses=yes") as site:
        training = Training(site)
        child = """sh -c 'trap "echo signalled; exit" TERM; echo working; sleep 1000 & wait'"""
        job, output = site.submit(f"{child} & swarmcache run -- srun {training.task}; true")
        wait_for_text(output, "working", 3)
        nodes = nodes_with_tracker_first(site)

        site.slurm.call("scancel", job)

        wait_for_text(output, "signalled")
        site.shell(f"sleep {SILENCE_MAX_S + 1}")  # the task is slow
        for node in nodes:
            training.finish_on(node)
        site.wait_until_clean()


def test_a_checkpoint_that_a_cancelled_job_writes_into_a_copy_is_saved(site):
    name = os.urandom(4).hex()
    (project := site.box.export / name).mkdir()
    site.box.put(f"{name}/code", b"code")
    (task := site.shared / f"task-{name}").write_text(
        "trap 'hostname >$P/last.pt; exit' TERM; echo working; while :; do sleep .1; done 2>&-"
    )
    step = site.step.format(f"bash {task}")
    script = f"swarmcache run --data P={project} -- sh -c '{step}'; true"
    job, output = site.submit(script, f"--chdir={site.shared}")
    wait_for_text(output, "working", 2)

    site.slurm.call("scancel", job)

    site.wait_until_clean()
    saved = site.shared.glob(f"swarmcache-saved-{job}-*/*/P/last.pt")
    assert sorted(path.read_text() for path in saved) == ["node1\n", "node2\n"]


def test_a_cancelled_job_with_one_node_saves_its_checkpoint(site):
    training = Training(site)
    script = f"swarmcache start; {site.step.format(training.task)} && swarmcache stop"
    job, output = site.submit(script, "-N1", "--nodelist=node1")
    wait_for_text(output, "working")

    site.slurm.call("scancel", job)

    site.shell(f"sleep {SILENCE_MAX_S + 1}")  # the task is slow
    training.finish_on(site.first)
    site.wait_until_clean()


def test_a_cancelled_command_that_leaves_a_child_does_not_hold_the_node(site):
    """With cgroups the child gets no SIGTERM. Slurm kills it once the batch script has ended."""
    script = "exec swarmcache run -- sh -c 'echo working; sleep 1000; true'"
    job, output = site.submit(script, "-N1", "--nodelist=node1")
    wait_for_text(output, "working")

    site.slurm.call("scancel", job)

    site.wait_until_clean()


def test_a_script_that_handles_sigterm_keeps_the_swarm_of_start(site):
    file = site.box.put(f"model-{os.urandom(4).hex()}", b"weights")
    handler = f"sleep {SILENCE_MAX_S + 1}; swarmcache get {file}; swarmcache stop; echo over; exit"
    job, output = site.submit(
        f"swarmcache start; trap '{handler}' TERM; echo working; sleep 1000 & wait"
    )
    wait_for_text(output, "working")

    site.slurm.call("scancel", job)

    assert copies_in(wait_for_text(output, "over"), file)
    site.wait_until_clean()


def test_start_without_stop_leaves_nothing_of_a_deep_and_read_only_tree(site):
    directory = site.box.export / f"tree-{os.urandom(4).hex()}"
    directory.mkdir()
    (directory / "file").write_text("data")
    spoil = (
        f'cd "$(swarmcache get --strict {directory})" && mkdir -p $(printf "a/%.0s" $(seq 1100))'
    )
    _, output = site.submit(
        f"swarmcache start; srun sh -c '{spoil} && chmod -R a-w .'; echo exit $?"
    )

    assert "exit 0" in wait_for_text(output, "exit ")
    site.wait_until_clean()


def test_sigterm_as_a_warning_does_not_end_the_swarm(site):
    """At the start of a preemption's grace time only the steps get it, and the script goes on."""
    file = site.box.put(f"model-{os.urandom(4).hex()}", b"weights")
    steps = 'srun sh -c "echo working; exec sleep 1000"'
    steps += f"; sleep {SILENCE_MAX_S + 1}; srun swarmcache get {file}"
    job, output = site.submit(f"swarmcache run -- sh -c '{steps}'; echo over")
    wait_for_text(output, "working", 2)

    site.slurm.call("scancel", "--signal=TERM", job)

    assert len(copies_in(wait_for_text(output, "over"), file)) == 2
    site.wait_until_clean()
