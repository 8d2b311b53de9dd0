"""How many further requests (``engine/logic/further_requests.py``) this process's limits allow."""

from __future__ import annotations

import resource
from functools import cache

from swarmcache.engine.logic.further_requests import further_request_count
from swarmcache.system.lazy_imports import is_own_process
from swarmcache.system.procfs import memory_limit_bytes

# Each request takes a thread and up to two descriptors, which must leave most to the rest.
DESCRIPTORS_MIN = 1024
PROCESSES_MIN = 1024
# Each further request allows so many open objects. With all, each of eight slots has a batch.
RELAYS_PER_REQUEST = 5.5
DESCRIPTORS_PER_RELAY = 4  # its two ends, and for its read a socket and a connection
SPARE_DESCRIPTORS = 256

_memory_bytes = cache(memory_limit_bytes)  # it is in several files


def affordable_requests() -> int:
    """The further requests for long pieces.

    A user's program gets none, because botocore never closes its idle connections. ``ulimit -v``
    and ``ulimit -d`` allow none either, since they count the stacks of threads.
    """
    if not is_own_process():
        return 0
    if not _allows(resource.RLIMIT_NOFILE, DESCRIPTORS_MIN):
        return 0
    if not _allows(resource.RLIMIT_NPROC, PROCESSES_MIN):
        return 0
    if _is_limited(resource.RLIMIT_AS) or _is_limited(resource.RLIMIT_DATA):
        return 0
    return further_request_count(_memory_bytes())


def affordable_relays(daemon_requests: int) -> int:
    """Up to how many open objects a request may add batches, beyond the two that it always has.

    ``daemon_requests``: the further requests that the daemon allows, whose memory each batch takes.
    This raises the soft limit of descriptors as far as they need and the hard limit allows.
    """
    wanted = int(RELAYS_PER_REQUEST * min(affordable_requests(), daemon_requests))
    needed = SPARE_DESCRIPTORS + DESCRIPTORS_PER_RELAY * wanted
    if _allows(resource.RLIMIT_NOFILE, needed) or not wanted:
        return wanted

    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    granted = needed if hard == resource.RLIM_INFINITY else min(needed, hard)
    resource.setrlimit(resource.RLIMIT_NOFILE, (granted, hard))
    return (granted - SPARE_DESCRIPTORS) // DESCRIPTORS_PER_RELAY


def _is_limited(kind: int) -> bool:
    return resource.getrlimit(kind)[0] != resource.RLIM_INFINITY


def _allows(kind: int, count: int) -> bool:
    limit, _ = resource.getrlimit(kind)
    return limit == resource.RLIM_INFINITY or limit >= count
