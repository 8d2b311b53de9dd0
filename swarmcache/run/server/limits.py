"""Chooses the space limits of a job's cache, and its timeout. Pure logic.

The defaults of the settings suit a cache that lasts and that users share. A job's own cache may
fill its disk, as ``cp -r`` may. Whatever the user has set applies as it is.
"""

from __future__ import annotations

from collections.abc import Collection

from swarmcache.membership.logic.sharing import STALL_S

# A tmpfs counts against the job's memory, and the job needs the rest.
MEMORY_SHARE = 0.5


def space_settings(
    given: Collection[str], *, kept: bool, memory_bytes: int | None
) -> dict[str, str]:
    """The settings to add to those with the keys in ``given``.

    ``kept``: the cache outlasts the job. ``memory_bytes``: the job's limit, if the cache is in
    memory.
    """
    settings = {} if kept else {"cache.max_usage": "100%", "cache.min_free": "0B"}
    if memory_bytes is not None:
        settings["cache.max_usage"] = f"{int(memory_bytes * MEMORY_SHARE)}B"
    return {key: value for key, value in settings.items() if key not in given}


def stall_setting(given: Collection[str]) -> dict[str, str]:
    """The setting ``get.stall`` for a job's daemon, unless its key is in ``given``.

    The nodes of a job are all busy at once, and a job can afford to wait for a slow one.
    """
    return {} if "get.stall" in given else {"get.stall": f"{STALL_S:g}s"}
