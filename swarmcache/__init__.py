"""Read files of a shared file server from a verified copy on this node's local disk.

    import swarmcache

    path = swarmcache.get("/nfs/corpus/train.hdf")  # the copy, or the original path
    paths = swarmcache.get_many(["/nfs/corpus/a", "/nfs/corpus/b"])

    with swarmcache.Client() as client:
        with client.hold("/nfs/corpus/dev.hdf", strict=True) as local:
            ...  # the copy exists and is not evicted during the block

    async with swarmcache.aio.Client() as client:
        path = await client.get("/nfs/corpus/train.hdf")

Paths are ``str``, ``bytes`` or ``os.PathLike``. All names are imported on first use, because every
``swarmcache get`` imports this file too.
"""

from __future__ import annotations

from swarmcache.system.lazy_imports import IMPORTING

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from swarmcache import aio
    from swarmcache.api import Client, cp, env, extract, get, get_many, hold, iter_files, locate
    from swarmcache.engine.client.answers import Answer, Progress
    from swarmcache.engine.client.holds import Hold
    from swarmcache.errors import (
        CopyFailed,
        DaemonRefused,
        DaemonUnavailable,
        NotCached,
        SourceUnreadable,
        SwarmcacheError,
    )
    from swarmcache.locating.client import FileLocations, Replica
    from swarmcache.writeback.session import CopyProgress

__all__ = [
    "Answer",
    "Client",
    "CopyFailed",
    "CopyProgress",
    "DaemonRefused",
    "DaemonUnavailable",
    "FileLocations",
    "Hold",
    "NotCached",
    "Progress",
    "Replica",
    "SourceUnreadable",
    "SwarmcacheError",
    "aio",
    "cp",
    "env",
    "extract",
    "get",
    "get_many",
    "hold",
    "iter_files",
    "locate",
]

_MODULES = {
    "api": ("Client", "cp", "env", "extract", "get", "get_many", "hold", "iter_files", "locate"),
    "engine.client.answers": ("Answer", "Progress"),
    "engine.client.holds": ("Hold",),
    "locating.client": ("FileLocations", "Replica"),
    "writeback.session": ("CopyProgress",),
    # Not public. ``run/processes.py`` asks each node for it, whichever release that has.
    "values.protocol_numbers": ("NETWORK_PROTOCOL",),
}


if not TYPE_CHECKING:  # type checkers would accept any attribute name

    def __getattr__(name: str) -> object:
        """Import a name of ``__all__`` on first use (PEP 562)."""
        if name not in (*__all__, "NETWORK_PROTOCOL"):
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        with IMPORTING:
            from importlib import import_module

            if name == "aio":
                return import_module("swarmcache.aio")
            module = next((module for module, names in _MODULES.items() if name in names), "errors")
            value = getattr(import_module(f"swarmcache.{module}"), name)
        globals()[name] = value
        return value


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
