"""Asks Grid Engine what a job requests, and which hosts meet those requests.

``qsub -verify`` merges the site's and the user's defaults, the script and the command line.
"""

from __future__ import annotations

import os
from dataclasses import dataclass

from swarmcache.tools.submit.scheduler import query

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


@dataclass(frozen=True)
class Requests:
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
    """Return the requests of a qsub command line, without submitting it. Raises NoPreference."""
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
