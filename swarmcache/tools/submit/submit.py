"""Submits a job with a preference for a node that holds its files and can start it now.

``job_files`` finds the files that the job script requests, ``locating/client.py`` finds their
replicas, and ``slurm`` or ``grid_engine`` expresses the preference. If any step fails, the job is
submitted unchanged with a notice. stdout and the exit code are always the scheduler's.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import chain, compress
from pathlib import Path

from msgspec.structs import replace

from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.engine.client.threads import call, side_by_side
from swarmcache.engine.terminal.output import printing
from swarmcache.errors import SwarmcacheError, UsageError
from swarmcache.locating.client import (
    NodeBytes,
    files_of,
    locate_files,
    members_by_path,
    rank_hosts,
)
from swarmcache.system.console import report
from swarmcache.tools.submit.grid_engine import GridEngine
from swarmcache.tools.submit.job_files import DRY_RUN_MAX_S, DryRun
from swarmcache.tools.submit.job_script import (
    NoPreference,
    OversizedScript,
    Request,
    Use,
    array_tasks,
    names_at_scheduler,
    read_submission,
)
from swarmcache.tools.submit.samples import SAMPLE_FILES_MAX, sample_inputs
from swarmcache.tools.submit.scheduler import Placement, Rankings, Scheduler, submit
from swarmcache.tools.submit.slurm import Slurm
from swarmcache.tools.submit.slurm_prolog import comment_for
from swarmcache.values.escapes import shell_line
from swarmcache.values.paths import is_within

SCHEDULERS: dict[str, type[Scheduler]] = {"sbatch": Slurm, "qsub": GridEngine}
TASK_VARIABLES = (b"SLURM_ARRAY_TASK_ID", b"SGE_TASK_ID")
ARRAY_DRY_RUN_MAX_S = 30.0  # for all tasks of an array together
NO_FILES = "the job script requests no existing file"

RequestsOfTasks = dict[int | None, list[Request]]  # by task id; None if the job is not an array


def run_submit(
    words: list[str], *, client: BaseClient, wait: bool, prefetch: bool, dry_run: bool
) -> int:
    """Submit a job and return the exit code of the command ``words``.

    ``wait`` requires the best node, ``prefetch`` has the prolog fetch the files, and ``dry_run``
    only prints the command. Raises UsageError, CannotSubmit, and LocalError if a dry run cannot
    print.
    """
    program = os.path.basename(words[0])
    if program not in SCHEDULERS:
        raise UsageError(f"expected sbatch or qsub, not {words[0]!r}")
    if prefetch and program != "sbatch":
        raise UsageError("--prefetch is for sbatch")

    kind = SCHEDULERS[program]
    try:
        submission = read_submission(
            words,
            directive=kind.directive,
            variables=kind.variables_read,
            slurm=kind is Slurm,
        )
    except OversizedScript as error:  # the scheduler's own limit may be higher
        report(f"{error}: no node is preferred")
        return _show(words) if dry_run else submit(words, error.head, rest=sys.stdin.buffer)
    except NoPreference as error:
        report(f"{error}: no node is preferred")
        return _show(words) if dry_run else submit(words, None)

    scheduler, placement = kind(submission), Placement([], "")
    try:
        wanted = _requests_of_tasks(scheduler)
        writes_comment = prefetch and not submission.has("--comment")
        if writes_comment and (paths := paths_to_prefetch(wanted.values())):
            placement = Placement([f"--comment={comment_for(paths)}"], "")
        scheduler.check()
        chosen = scheduler.place(_rank(scheduler, client, wanted), wait=wait)
        placement = replace(chosen, options=placement.options + chosen.options)
        report(placement.summary)
    except (SwarmcacheError, OSError) as error:  # a full /tmp must not prevent submission
        report(f"{error}: no node is preferred")

    words = scheduler.with_options(placement.options)
    if dry_run:
        return _show(words, placement.task_nodes)

    def then(first_line: str) -> None:
        try:
            scheduler.follow_up(placement, first_line, wait=wait)
        except NoPreference as error:
            report(str(error))

    return submit(words, submission.stdin, then if placement.summary else None)


def _show(words: list[str], task_nodes: Mapping[int, str] | None = None) -> int:
    """For ``--dry-run``: print the command and the nodes of its tasks. Returns the exit code."""
    with printing():
        print(shell_line(words))
    for task, node in (task_nodes or {}).items():
        report(f"task {task}: {node}")
    return 0


# --- finding the job's files ----------------------------------------------------------------------


def _requests_of_tasks(scheduler: Scheduler) -> RequestsOfTasks:
    """Return the requests of the job, or of each task of an array. Raises NoPreference."""
    script = scheduler.submission.script
    array = scheduler.array()
    tasks: list[int | None] = [None] if array is None else list(array_tasks(array))
    if not any(variable in script.text for variable in TASK_VARIABLES):
        tasks = tasks[:1]
    deadline_s = time.monotonic() + (DRY_RUN_MAX_S if len(tasks) == 1 else ARRAY_DRY_RUN_MAX_S)
    found: RequestsOfTasks = {}
    with DryRun(script, Path(scheduler.directory())) as dry_run:
        for task in tasks:
            left_s = min(DRY_RUN_MAX_S, deadline_s - time.monotonic())
            if left_s <= 0:
                report(f"only {len(found)} of {len(tasks)} tasks were analysed before the timeout")
                break
            found[task] = dry_run.requests(scheduler.variables(task), left_s)
    if not any(found.values()):
        raise NoPreference(NO_FILES)
    return found


# --- ranking nodes --------------------------------------------------------------------------------


def _report_unreadable(path: bytes, reason: str) -> None:
    report(f"{os.fsdecode(path)!r}: {reason}")


def _files_by_request(wanted: RequestsOfTasks) -> dict[Request, list[bytes]]:
    """Expand the requests into their files, and omit those that have none."""
    requests = dict.fromkeys(chain.from_iterable(wanted.values()))
    copies = [request for request in requests if request.use is Use.COPY]
    paths = [request.path for request in copies]
    expanded = {
        request: list(files_of(members, _report_unreadable))
        for request, members in zip(copies, members_by_path(paths, None), strict=True)
    }

    expanded |= sample_inputs(wanted.values())
    return {request: files for request, files in expanded.items() if files}


def _rank(scheduler: Scheduler, client: BaseClient, wanted: RequestsOfTasks) -> Rankings:
    """Rank nodes by their cached bytes. Raises NoPreference and the errors of ``locate``."""
    members = call(lambda _: _files_by_request(wanted), ())
    if not members:
        raise NoPreference(NO_FILES)

    # Locate each file once.
    files = list(dict.fromkeys(file for expanded in members.values() for file in expanded))
    located = call(lambda _: list(locate_files(client.connections, files, on_notice=report)), ())
    found = dict(zip(files, located, strict=True))
    nodes = scheduler.nodes()

    def rank(requests: Iterable[Request]) -> list[NodeBytes]:
        held = rank_hosts(found[file] for each in requests for file in members.get(each, ()))
        names = names_at_scheduler((each.node for each in held), nodes)
        return [replace(each, node=names[each.node]) for each in held if each.node in names]

    whole = rank(members)
    if not whole:
        reasons = {file.reason: None for file in found.values() if file.reason}
        raise NoPreference("; ".join(["no node holds files of the job", *reasons]))
    # Tasks need rankings of their own only if their files differ.
    paths_of_tasks = {
        frozenset(each.path for each in requests if each in members) for requests in wanted.values()
    }
    if len(paths_of_tasks) == 1:
        return Rankings(whole)
    return Rankings(
        whole, {task: rank(requests) for task, requests in wanted.items() if task is not None}
    )


def paths_to_prefetch(of_tasks: Collection[Sequence[Request]]) -> list[bytes]:
    """Return the existing paths that every task needs whole, given the requests of each task.

    The prolog copies each one whole. Mounts come last: they tend to be large, and the comment has
    room for only the first paths.
    """
    first, *others = of_tasks
    common_paths = _without_exclusions(first)
    for task in others:
        common_paths &= _without_exclusions(task)
    common = [each for each in first if each.path in common_paths and not each.exclusions]

    copied = [request for request in common if request.use is not Use.MOUNT]
    mounts = [request for request in common if request.use is Use.MOUNT]
    del mounts[SAMPLE_FILES_MAX:]
    are_whole = call(lambda _: side_by_side(_is_needed_whole, mounts), ())

    chosen = [*copied, *compress(mounts, are_whole)]
    return list(dict.fromkeys(request.path for request in chosen))


def _without_exclusions(requests: Sequence[Request]) -> set[bytes]:
    return {request.path for request in requests if not request.exclusions}


def _is_needed_whole(mount: Request) -> bool:
    """Whether a mount is neither a pattern nor a project, of which ``run`` omits recent work."""
    if not os.path.exists(mount.path):
        return False
    return not is_within(os.path.realpath(mount.working_directory), os.path.realpath(mount.path))
