"""Node preference for Slurm.

Slurm has required nodes (``--nodelist``) and preferred features, but no preferred nodes. So the job
is pinned to the best node that has free resources and would start it as early as any other,
according to ``sbatch --test-only``. If the job has not started after ``START_MAX_S``, the pin is
removed (``scontrol update ReqNodeList=``) and it can run anywhere.

An array stays one job with one id. If its tasks need different files, it is submitted with a
delayed start, each task is pinned to its own node, and then the array is released. If this process
dies in between, the array starts when the delay ends.
"""

from __future__ import annotations

import os
import re
import time
from collections import Counter
from collections.abc import Collection, Mapping
from typing import ClassVar

from swarmcache.locating.client import NodeBytes
from swarmcache.system.schedulers import query_environ
from swarmcache.tools.submit.job_script import NoPreference, Submission
from swarmcache.tools.submit.scheduler import Placement, Rankings, Scheduler, query

NODES_TRIED_MAX = 16  # number of best nodes to try
# How much later a job may start on the node that holds its files than elsewhere. Slurm's start
# times are estimates that include the time limits of earlier jobs, even when nodes are idle.
DELAY_MAX_S = 30.0
# Node states as sinfo abbreviates them, without their flags.
AVAILABLE = {"idle", "mix"}
BUSY = {"alloc", "comp", "plnd", "resv"}
# Flags that do not keep a job from running: planned by backfill, powered off and being powered up.
# With any other (not responding, maintenance, pending reboot or power-down) the node is skipped.
USABLE_FLAGS = "-~#"
# The controller may take three seconds to consider a new job (batch_sched_delay).
START_MAX_S = 6.0
START_POLL_S = 0.5
BEGIN = "--begin=now+60"  # delays an array until its tasks are pinned
# --test-only has no machine-readable form, and the words after the time changed in Slurm 25.05.
STARTS = re.compile(rb"to start at (\d+)\b")
JOB_ID = re.compile(r"(?:Submitted batch job )?(\d+)(?:;\S*)?(?: on cluster \S+)?")
# Options that rule out a node preference, with the reason for each.
CONFLICTING_OPTIONS: dict[tuple[str, ...], str] = {
    ("--nodelist", "-w"): "the job already requests specific nodes",
    ("--nodefile", "-F"): "the job already requests specific nodes",
    ("--clusters", "-M"): "the job goes to another cluster",
    (":",): "the job is a heterogeneous job",
    ("hetjob",): "the job is a heterogeneous job",
    ("--test-only",): "the job is only a test",
    ("--quiet", "-Q"): "sbatch --quiet does not print the job id",
}
DELAYING_OPTIONS: dict[tuple[str, ...], str] = {
    ("--begin", "-b"): "the array has a start time",
    ("--hold", "-H"): "the array is held",
}


class Slurm(Scheduler):
    """A job for sbatch."""

    directive = b"#SBATCH"
    variables_read: ClassVar[Mapping[str, str]] = {
        "SBATCH_ARRAY_INX": "--array",
        "SBATCH_CLUSTERS": "--clusters",
        "SLURM_CLUSTERS": "--clusters",
        "SBATCH_JOB_NAME": "--job-name",
    }

    def __init__(self, submission: Submission) -> None:
        super().__init__(submission)
        self._starts_s: dict[str | None, float | None] = {}
        self._states: dict[str, str] = {}

    def check(self) -> None:
        _refuse(self.submission, CONFLICTING_OPTIONS)

    def array(self) -> str | None:
        return self.submission.option("--array", "-a")

    def directory(self) -> str:
        return self.submission.option("--chdir", "-D") or os.getcwd()

    def variables(self, task: int | None) -> dict[str, str]:
        name = self.submission.option("--job-name", "-J") or self.submission.script.name
        found = {"SLURM_SUBMIT_DIR": os.getcwd(), "SLURM_JOB_NAME": name}
        return found if task is None else {**found, "SLURM_ARRAY_TASK_ID": str(task)}

    def nodes(self) -> list[str]:
        result = query(["sinfo", "--noheader", "--Node", "--format=%N %t"], env=query_environ())
        lines = [line.split() for line in _text(result.stdout).splitlines()]
        self._states = {line[0]: line[1].rstrip(USABLE_FLAGS) for line in lines if len(line) == 2}
        return list(self._states)

    def place(self, rankings: Rankings, *, wait: bool) -> Placement:
        if rankings.of_tasks:
            return self._place_tasks(rankings.of_tasks, wait)
        if self.array() is not None and not wait:
            raise NoPreference(
                "all tasks of the array use the same files, and one node cannot run them all"
            )
        node = self._choose(rankings.whole, Counter(), wait)
        if node is None:
            raise NoPreference("no node that holds its files could start it now")
        summary = f"waits for {node}" if wait else f"prefers {node}"
        return Placement([f"--nodelist={node}"], summary)

    def _place_tasks(self, of_tasks: Mapping[int, list[NodeBytes]], wait: bool) -> Placement:
        _refuse(self.submission, DELAYING_OPTIONS)
        task_nodes: dict[int, str] = {}
        for task, ranked in of_tasks.items():
            node = self._choose(ranked, Counter(task_nodes.values()), wait)
            if node is not None:
                task_nodes[task] = node
        if not task_nodes:
            raise NoPreference("no node that holds files of a task could start it now")
        verb = "wait for" if wait else "prefer"
        summary = f"{len(task_nodes)} of {len(of_tasks)} tasks {verb} a node that holds their files"
        return Placement([BEGIN], summary, task_nodes)

    def _choose(self, ranked: list[NodeBytes], taken: Counter[str], wait: bool) -> str | None:
        """Return the best node that starts the job without extra delay; with ``wait``, at any time.

        Ties go to the node that has ``taken`` the fewest other tasks. Raises NoPreference.
        """
        ordered = sorted(
            ranked, key=lambda holder: (-holder.size_bytes, taken[holder.node], holder.node)
        )
        states = AVAILABLE | BUSY if wait else AVAILABLE
        nodes = [holder.node for holder in ordered if self._states[holder.node] in states]

        for node in nodes[:NODES_TRIED_MAX]:
            start_s = self._start_s(node)
            if start_s is None:
                continue
            if wait:
                return node

            anywhere_s = self._start_s(None)
            if anywhere_s is not None and start_s <= anywhere_s + DELAY_MAX_S:
                return node
        return None

    def _start_s(self, node: str | None) -> float | None:
        """Return the estimated start time (Unix time) on ``node``, or on any node for None.

        The result is None if the job cannot run there. Results are cached.
        """
        if node not in self._starts_s:
            options = ["--test-only"] if node is None else ["--test-only", f"--nodelist={node}"]
            result = query(
                self.with_options(options),
                env={**os.environ, "SLURM_TIME_FORMAT": "%s"},
                stdin=self.submission.stdin or b"",
                check=False,
            )
            match = STARTS.search(result.stderr)
            self._starts_s[node] = float(match[1]) if match and result.returncode == 0 else None
        return self._starts_s[node]

    def follow_up(self, placement: Placement, first_line: str, *, wait: bool) -> None:
        match = JOB_ID.fullmatch(first_line)
        if match is None:
            raise NoPreference(f"sbatch printed {first_line!r} instead of a job id")

        job = match[1]
        if placement.task_nodes:
            pinned_ids = {f"{job}_{task}" for task in placement.task_nodes}
            _pin_and_release(job, placement.task_nodes)
        else:
            pinned_ids = {job}

        if not wait:
            _unpin_if_pending(job, pinned_ids)


def _refuse(submission: Submission, reasons: Mapping[tuple[str, ...], str]) -> None:
    for names, reason in reasons.items():
        if submission.has(*names):
            raise NoPreference(reason)


def _pin_and_release(job: str, task_nodes: Mapping[int, str]) -> None:
    """Pin the tasks of a delayed array to their nodes, then release the array."""
    try:
        _update({f"{job}_{task}": f"ReqNodeList={node}" for task, node in task_nodes.items()})
    finally:
        _update({job: "StartTime=now"})


def _unpin_if_pending(job: str, ids: Collection[str]) -> None:
    """Wait for these jobs to start, and unpin those that do not. Raises NoPreference."""
    deadline_s = time.monotonic() + START_MAX_S
    try:
        while _pending(job, ids) and time.monotonic() < deadline_s:
            time.sleep(START_POLL_S)  # Slurm has no start notification
    finally:  # also unpin if the user interrupts the wait
        failure = _update(dict.fromkeys(_pending(job, ids), "ReqNodeList="))
    if failure and (waiting := _pending(job, ids)):
        raise NoPreference(f"{', '.join(waiting)} may wait for the best node: {failure}")


def _pending(job: str, ids: Collection[str]) -> list[str]:
    """Return the jobs that have not started, or all of them if Slurm cannot be queried.

    An array is expanded to its tasks, because Slurm cannot unpin it as a whole. A finished job may
    already be unknown to Slurm.
    """
    words = ["squeue", "--noheader", "--array", f"--jobs={job}", "--states=PENDING"]
    try:
        result = query([*words, "--format=%i"], env=query_environ(), check=False)
    except NoPreference:
        return sorted(ids)
    if result.returncode != 0 and b"Invalid job id" not in result.stderr:
        return sorted(ids)

    waiting = set(_text(result.stdout).split())
    return sorted(job_id for job_id in waiting if job_id in ids or job_id.partition("_")[0] in ids)


def _update(changes: Mapping[str, str]) -> str:
    """Apply a change to each job id. A job that has started in the meantime is unaffected.

    Returns Slurm's last error message, or why scontrol failed; some changes may have been applied.
    """
    lines = [f"update JobId={job} {change}\n" for job, change in changes.items()]
    if not lines:
        return ""

    try:
        result = query(["scontrol", "--oneliner"], stdin="".join(lines).encode(), check=False)
    except NoPreference as error:
        return str(error)

    error_lines = _text(result.stderr).strip().splitlines()
    return error_lines[-1] if error_lines else ""


def _text(output: bytes) -> str:
    return output.decode(errors="replace")
