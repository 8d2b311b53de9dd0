"""Node preference for Grid Engine, as a soft request: ``-soft -l hostname=node1|node2``.

Grid Engine picks any listed node with a free slot, in its own order, and otherwise another node.
All tasks of an array share one list.

Invariant: the job runs only where its own requests allow. An option on the command line replaces
the script's option of that kind, so ``-q`` is never added, and a host only if the job allows it.
"""

from __future__ import annotations

import os
import shutil

from msgspec import Struct

from swarmcache.run.logic.changed_variables import callers_variables
from swarmcache.tools.submit.job_script import NoPreference
from swarmcache.tools.submit.scheduler import Placement, Rankings, Scheduler, query

NODES_MAX = 32  # keeps the option short

# The fields of ``qsub -verify`` that limit where a job runs, and the option that sets each.
_OPTIONS = {
    "hard_queue_list": "-q",
    "hard_resource_list": "-l",
    "master_hard_queue_list": "-masterq",
    "parallel_environment": "-pe",
    "project": "-P",
    "checkpoint_object": "-ckpt",
    "ar_id": "-ar",
}
_HOST_RESOURCES = ("hostname", "h")
# Queue states that last until an admin acts: misconfigured, disabled, orphaned, unreachable, error.
_OUT_OF_SERVICE = "cdouE"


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


class Requests(Struct, frozen=True):
    """What a job requests. ``fields`` are those that the program ``qsub`` prints for it."""

    qsub: str
    fields: dict[str, str]

    @property
    def hard_hosts(self) -> str:
        """The pattern of the hosts that the job requires, or empty."""
        return _host_pattern(self.fields.get("hard_resource_list", ""))

    @property
    def soft_hosts(self) -> str:
        """The pattern of the hosts that the job prefers, or empty."""
        return _host_pattern(self.fields.get("soft_resource_list", ""))

    def allowed_hosts(self) -> set[str]:
        """Return the hosts in service that its queues and pattern allow. Raises NoPreference."""
        filters = []
        if queues := self.fields.get("hard_queue_list"):
            filters += ["-q", queues]
        if self.hard_hosts:
            filters += ["-l", f"hostname={self.hard_hosts}"]

        instances = _queue_instances(*filters) - _queue_instances("-qs", _OUT_OF_SERVICE)
        return {instance.partition("@")[2] for instance in instances}

    def can_run_on(self, host: str) -> bool:
        """Return whether an allowed host could run the whole job when idle. Raises NoPreference.

        It asks about ``true`` with the same requests, because the job's own ``-w`` would turn the
        question into a submission.
        """
        words = [self.qsub, "-clear", "-w", "v", "-b", "y"]
        for field, option in _OPTIONS.items():
            if value := self.fields.get(field):
                words += [option, *value.split(" range: ")]  # -pe takes a name and a range

        words += ["-l", f"hostname={host}", "true"]
        return query(words, check=False).returncode == 0


def read_requests(words: list[str], stdin: bytes) -> Requests:
    """Return the requests of a qsub command line, without submitting it. Raises NoPreference.

    ``qsub -verify`` merges the site's and the user's defaults, the script and the command line.
    """
    qsub, *arguments = words
    output = query([qsub, "-verify", *arguments], stdin=stdin).stdout

    # The script's text stands between the fields, and its lines may look like them.
    before, _, rest = output.partition(b"\nscript_ptr:")
    fields = _fields(before)
    script_bytes = int(fields.get("script_size", 0))
    after = rest.partition(b"\n")[2][script_bytes:]
    return Requests(qsub, fields | _fields(after))


def _fields(text: bytes) -> dict[str, str]:
    lines = (line.partition(":") for line in os.fsdecode(text).splitlines())
    return {name.replace(" ", "_"): value.strip() for name, _, value in lines}


def _host_pattern(resources: str) -> str:
    """Return the request for hosts in a list such as ``h=node*,h_rt=60``. The last one counts."""
    requests = (each.partition("=") for each in reversed(resources.split(",")))
    return next((value for name, _, value in requests if name in _HOST_RESOURCES), "")


def _queue_instances(*filters: str) -> set[str]:
    """Return the matching QUEUE@HOST names. qselect fails if there are none."""
    return set(os.fsdecode(query(["qselect", *filters], check=False).stdout).split())
