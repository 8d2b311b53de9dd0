"""Checks of how the caches serve their jobs: fallbacks, stuck processes, and orphaned pins."""

from __future__ import annotations

import os
from collections import Counter, defaultdict
from collections.abc import Mapping
from contextlib import suppress

from swarmcache.engine.client import threads
from swarmcache.engine.client.cache_client import ask
from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.engine.daemon.upkeep import shortages
from swarmcache.engine.wire.local import FileListed, Ls
from swarmcache.engine.wire.status import Cluster, ConnectedNode, Node
from swarmcache.errors import ReasonCode, SwarmcacheError
from swarmcache.store.replicas.claims import has_original
from swarmcache.tools.doctor.findings import Caution, Found, Note, name_list
from swarmcache.values.usage import Use, kept_text

ORIGINALS_MAX_S = 5.0
_SEE_OUTPUT = "the jobs' own output names each path and its cause"
# For each reason: the cause as it follows "got original paths", and the remedy.
FALLBACKS = {
    ReasonCode.NO_SPACE: (
        "for lack of room",
        "on the head, 'swarmcache status' names who has it, and 'swarmcache forget' removes copies;"
        " if one user's jobs keep others out, set cache.max_usage_per_user",
    ),
    ReasonCode.USER_LIMIT: ("at the limit of their user", shortages.USER_LIMIT_REMEDY),
    ReasonCode.DISK_FAILED: ("since a cache disk failed or hung", "check the kernel log there"),
    ReasonCode.TIMEOUT: (
        "since their own timeout expired",
        "give them a longer --timeout, or prefetch their data",
    ),
    ReasonCode.STALLED: (
        "since no peer sent data",
        "run doctor there, which tries the ports of other nodes",
    ),
    ReasonCode.NO_TRACKER: ("for lack of a tracker", "check the tracker's log and the network"),
    ReasonCode.SOURCE_CHANGED: (
        "since the originals kept changing",
        "ask for a file only once it is complete",
    ),
    ReasonCode.SOURCE_FAILED: (
        "since the file server returned an error",
        "check the file server, and the kernel log of those nodes",
    ),
    ReasonCode.FILE_SERVER_HANGS: (
        "since the file server hung",
        "check the file server, and the network of those nodes",
    ),
    ReasonCode.UNCACHEABLE: ("for what cannot be cached", _SEE_OUTPUT),
    ReasonCode.COPY_UNUSABLE: (
        "since they could not use the copy",
        f"let containers see cache.dir; {_SEE_OUTPUT}",
    ),
    ReasonCode.OVERLOADED: (
        "since they asked for too much at once",
        "request many files in one call; the daemon's log names the limit",
    ),
    ReasonCode.DAEMON_FAILED: (
        "since the daemon hung or was restarted",
        "unless you have restarted it, check its log",
    ),
    ReasonCode.PROTOCOL_MISMATCH: (
        "since the daemon refused their clients of another release",
        "upgrade those installations and run install-cf again; the daemon's log names the users",
    ),
    ReasonCode.OTHER: ("for another reason", _SEE_OUTPUT),
}


def check_fallbacks(node: Node | None, cluster: Cluster | None) -> Found:
    """Warn of each kind of fallback of the last hour, on this node and on all others.

    This node's lack of room is a finding of ``cache_checks.py`` instead.
    """
    nodes: dict[str, Node | ConnectedNode] = {}
    if cluster:
        nodes |= {each["node"]: each for each in cluster.get("nodes", [])}
    if node:
        nodes[node.get("address", "")] = node

    by_reason: dict[str, dict[str, int]] = defaultdict(dict)
    for address, each in nodes.items():
        for reason, count in each.get("recent_fallbacks", {}).items():
            if not (each is node and reason in shortages.REASONS):
                by_reason[reason][address] = count

    for reason, (cause, remedy) in FALLBACKS.items():
        if counts := by_reason[reason]:
            what = f"in the last hour, {sum(counts.values())} requests got original paths {cause}"
            if reason == ReasonCode.NO_SPACE:
                what += _what_stays([nodes[address]["usage"] for address in counts])
            yield Caution(what, name_list(counts), remedy)


def _what_stays(usages: list[Mapping[str, int]]) -> str:
    text = kept_text(sum(map(Counter, usages), Counter[str]()))
    return f"; in those caches {text}" if text else ""


def check_stuck_processes(node: Node) -> Found:
    """Warn of the processes that the daemon cannot examine. It tells a user only of their own."""
    if processes := node.get("stuck_processes"):
        longest_s = max(each["stuck_s"] for each in processes)
        yield Caution(
            f"these processes have been stuck in the kernel for up to {longest_s:.0f} s, probably"
            " at a file server that hangs; the daemon cannot see which copies they map or name",
            name_list(f"{each['pid']} ({each['program']} of {each['user']})" for each in processes),
            "check the file servers that they use, or end them",
        )


def check_pins(client: BaseClient, node: Node) -> Found:
    """Warn of the pinned copies that this user may list, and whose originals are gone."""
    if not node.get("usage", {}).get(Use.PINNED):
        return
    try:
        answers = ask(client.connections, Ls(directories=True, only_pinned=True))
        pinned = [each for each in answers if isinstance(each, FileListed)]
        paths = [each.path for each in pinned if has_original(each.path)]
        gone = threads.call(lambda _: set(filter(_is_gone, paths)), paths, ORIGINALS_MAX_S)
    except threads.TimedOut:
        yield Note("the file server is too slow to check the originals of pins", node["address"])
        return
    except SwarmcacheError as error:
        yield Note(f"the pins cannot be listed: {error.problem}", node["address"])
        return

    if gone:
        users = {user for each in pinned if each.path in gone for user in each.pinned_by}
        yield Caution(
            f"these copies are pinned by {name_list(users)}, but their originals are gone",
            name_list(map(os.fsdecode, gone)),
            "unless they are only unmounted, remove them with swarmcache rm --force PATH",
        )


def _is_gone(path: bytes) -> bool:
    """A path that this user may not examine, as under root squash, does not count."""
    with suppress(OSError):
        try:
            os.lstat(path)
        except (FileNotFoundError, NotADirectoryError):
            return True
    return False
