"""The memory of swarmcache's own processes: their heap, their stacks and their address space."""

from __future__ import annotations

import _thread
import ctypes
import resource

from swarmcache.system.libc import libc
from swarmcache.system.side_by_side import set_thread_size

# What glibc gives a thread under ``ulimit -s unlimited``. Otherwise it gives the size of that
# limit, which Grid Engine sets to all of ``h_vmem``.
STACK_BYTES = 2 << 20
# The daemon, the largest process of ``run``, maps 425 MiB for files of 15 MB on 64 cores.
ADDRESS_SPACE_MIN_BYTES = 512 << 20
_M_ARENA_MAX = -8  # from malloc.h


def set_up_process() -> None:
    """Make the threads of this process take little address space. Call it before the first one.

    A fork inherits the set-up, and a program that is executed does not. Only for swarmcache's own
    programs: a library must leave these settings alone.
    """
    use_one_arena()

    if address_space_limit_bytes() is not None:
        _thread.stack_size(STACK_BYTES)
        set_thread_size(STACK_BYTES)


def address_space_limit_bytes() -> int | None:
    """The limit of ``ulimit -v``, if there is one."""
    limit_bytes, _ = resource.getrlimit(resource.RLIMIT_AS)
    return None if limit_bytes == resource.RLIM_INFINITY else limit_bytes


def lack_of_address_space() -> str | None:
    """The message for a limit under which a daemon cannot work; None if it can."""
    limit_bytes = address_space_limit_bytes()
    if limit_bytes is None or limit_bytes >= ADDRESS_SPACE_MIN_BYTES:
        return None

    return (
        f"the address space is limited to {limit_bytes >> 20} MiB (ulimit -v, h_vmem):"
        f" raise that to {ADDRESS_SPACE_MIN_BYTES >> 20} MiB or more"
    )


def use_one_arena() -> None:
    """Let all threads that start from now on allocate from the main heap.

    glibc spreads them over eight heaps per core. Each grows to its own peak, and ``trim_heap``
    cannot shorten them. The GIL serializes most allocations anyway.
    """
    mallopt = getattr(libc, "mallopt", None)
    if mallopt is not None:
        mallopt(_M_ARENA_MAX, 1)


def trim_heap() -> None:
    """Return freed memory, which glibc keeps unless it is at the end of a heap."""
    trim = getattr(libc, "malloc_trim", None)
    if trim is not None:
        trim(ctypes.c_size_t(0))
