"""Node preference for Grid Engine, as a soft request: ``-soft -l hostname=node1|node2``.

Grid Engine picks any listed node with a free slot, in its own order, and otherwise another node.
All tasks of an array share one list.

Invariant: the job runs only where its own requests allow. An option on the command line replaces
the script's option of that kind, so ``-q`` is never added, and a host only if the job allows it.
"""

from __future__ import annotations

import os
import shutil

from swarmcache.run.logic.changed_variables import callers_variables
from swarmcache.tools.submit.grid_engine_requests import Requests, read_requests
from swarmcache.tools.submit.job_script import NoPreference
from swarmcache.tools.submit.scheduler import Placement, Rankings, Scheduler, query

NODES_MAX = 32  # keeps the option short


class GridEngine(Scheduler):
    """A job for Grid Engine's qsub."""

    directive = b"#$"

    def check(self) -> None:
        # The qsub of PBS has different options.
        if "SGE_ROOT" not in os.environ and not _is_debian_wrapper(self.submission.words[0]):
            raise NoPreference("SGE_ROOT is not set, so this may not be the qsub of Grid Engine")

        # -clear, also in the file of -@, would turn "qsub -verify" into a submission.
        for option in ("-clear", "-@"):
            if option in self.submission.words:
                raise NoPreference(f"qsub {option} can discard the options before it")

    def array(self) -> str | None:
        return self.submission.option("-t")

    def directory(self) -> str:
        """Grid Engine starts a job in the home directory by default."""
        if self.submission.has("-cwd"):
            return os.getcwd()
        return self.submission.option("-wd") or os.path.expanduser("~")

    def variables(self, task: int | None) -> dict[str, str]:
        items = ",".join(self.submission.values("-v")).split(",")
        assignments = (item.partition("=") for item in items)
        given = {name: value for name, equals, value in assignments if name and equals}

        id_text = "undefined" if task is None else str(task)
        return {**given, "SGE_O_WORKDIR": os.getcwd(), "SGE_TASK_ID": id_text}

    def nodes(self) -> list[str]:
        return query(["qconf", "-sel"]).stdout.decode(errors="replace").split()

    def place(self, rankings: Rankings, *, wait: bool) -> Placement:
        requests = self._requests_with([])
        allowed = requests.allowed_hosts()
        nodes = [each.node for each in rankings.whole if each.node in allowed][:NODES_MAX]
        if not nodes:
            raise NoPreference("the job cannot run on any node that holds its files")

        if wait and (placement := self._require_best(nodes, requests)):
            return placement

        if requests.soft_hosts:
            raise NoPreference("the job already prefers specific nodes")
        summary = f"prefers {nodes[0]}"
        if wait:
            summary += ", but does not wait: qsub -w v cannot confirm that the job can run there"
        return Placement(["-soft", "-l", f"hostname={'|'.join(nodes)}", "-hard"], summary)

    def follow_up(self, placement: Placement, first_line: str, *, wait: bool) -> None:
        """Do nothing: the preference is part of the submitted job."""

    def _require_best(self, nodes: list[str], requests: Requests) -> Placement | None:
        """Require the first node that can run the job, if there is one. Raises NoPreference."""
        best = next(filter(requests.can_run_on, nodes), None)
        if best is None:
            return None

        options = ["-hard", "-l", f"hostname={best}"]
        if self._requests_with(options).hard_hosts != best:
            raise NoPreference("the command line already requests specific nodes")
        return Placement(options, f"waits for {best}")

    def _requests_with(self, options: list[str]) -> Requests:
        return read_requests(self.with_options(options), self.submission.stdin or b"")


def _is_debian_wrapper(qsub: str) -> bool:
    """Return whether a program is Debian's wrapper for Grid Engine, which sets SGE_ROOT itself."""
    search_path = callers_variables(os.environ).get("PATH")  # without the wrapper of ``run``
    path = os.path.realpath(shutil.which(qsub, path=search_path) or qsub)
    return os.path.basename(path) == "gridengine-wrapper"
