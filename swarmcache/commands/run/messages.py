"""The messages between the coordinator and its agents, one line of JSON each.

The coordinator sends ``Plan``, ``Join``, many ``Heartbeat`` and ``Stop``. srun copies its stdin to
all tasks, so all agents get the same lines. An agent sends ``Hello``, ``Serving``, ``Ready``,
many ``Alive`` and finally ``Totals``. Its output may be mixed with other text, such as a login
banner or a traceback.
"""

from __future__ import annotations

import os
from contextlib import suppress

import msgspec

# srun splits lines of more than 1,024 bytes.
_LINE_MAX_BYTES = 1000
_TEXT_MAX_BYTES = 700


class Message(msgspec.Struct, tag_field="swarmcache", tag=True):
    """Base class."""


class Options(msgspec.Struct):
    """The user's options for each node. Paths are absolute."""

    prefetch: list[bytes]
    cache_dir: bytes | None
    keep_cache: bool
    interface: str | None


class Plan(Message):
    """What to start. ``name`` is that of the swarm's directories.

    An empty ``name`` means that the nodes have daemons already, and the agents only prefetch.
    ``alone``: there are no other nodes. ``environ``: variables that ssh does not pass on.
    ``memory_bytes``: what Slurm allows the job on a node, if it says so. ``swarms_per_node``: how
    many swarms share that memory.
    """

    name: str
    job: str
    secret: bytes
    options: Options
    alone: bool
    environ: list[tuple[bytes, bytes]]
    memory_bytes: int | None
    swarms_per_node: int


class Join(Message):
    """The tracker's address. The agent that offered it runs the tracker."""

    tracker: str


class Heartbeat(Message):
    """The coordinator is alive."""


class Stop(Message):
    """Clean up now. If stdin ends without this, an agent waits for the job's processes."""


class Hello(Message):
    """The agent is running, and offers to run the tracker at this address (empty: no offer)."""

    host: str
    tracker: str


class Serving(Message):
    """The daemon accepts clients. Repeated as a heartbeat while the node prefetches.

    ``advanced``: the prefetch has got bytes or has waited for a slot since the last heartbeat.
    """

    advanced: bool = True


class Ready(Message):
    """The node has finished prefetching."""


class Alive(Message):
    """The agent is alive. srun says in no usable form that one of its tasks was killed."""


class Terminated(Message):
    """The agent has received SIGTERM."""


class Problem(Message):
    """A problem to report. After a ``fatal`` one the node has no daemon.

    Of all problems of one ``kind``, only one is shown. By default the text is the kind.
    """

    text: str
    fatal: bool = False
    kind: str = ""


class Totals(Message):
    """Where the bytes that the node's clients requested came from, and what it sent to peers.

    ``files``: checksums of the paths of a few files that it fetched.
    """

    file_server_bytes: int
    peers_bytes: int
    cache_bytes: int
    uploaded_bytes: int
    files: list[int]


class Exited(Message):
    """The agent has exited. Its wrapper script sends this."""


Order = Join | Heartbeat | Stop
Report = Hello | Serving | Ready | Alive | Terminated | Problem | Totals | Exited


def encode(message: Message) -> bytes:
    return msgspec.json.encode(message) + b"\n"


def decode_report(line: bytes) -> Report | None:
    """Return the message that ends a line of an agent's output, or None for other text."""
    try:
        report: Report = msgspec.json.decode(line[line.index(b'{"swarmcache"') :], type=Report)
    except ValueError:
        return None
    return report


def send(report: Report) -> None:
    """Send a report to the coordinator, if it is still there."""
    with suppress(OSError):
        os.write(1, encode(report))


def send_problem(text: str, *, fatal: bool = False, kind: str = "") -> None:
    text = text.encode(errors="replace")[:_TEXT_MAX_BYTES].decode(errors="ignore")
    problem = Problem(text, fatal, kind)
    while len(encode(problem)) > _LINE_MAX_BYTES:  # escapes have made it longer
        problem.text = problem.text[: len(problem.text) // 2]
    send(problem)
