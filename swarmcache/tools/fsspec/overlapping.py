"""Overlaps the steps of an operation on many paths."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from fsspec.implementations.local import LocalFileSystem

from swarmcache.engine.client.calls.threads import CLEANUP_S, Call, check_cancelled, side_by_side

_LOCAL = LocalFileSystem()
_Item = TypeVar("_Item")
_Result = TypeVar("_Result")


def map_steps(
    step: Callable[[_Item], _Result], items: Sequence[_Item], calls_max: int | None = None
) -> list[_Result]:
    """``side_by_side`` for methods of the file system, each of which keeps its own timeout.

    The caller's thread only waits, so that a signal cancels all steps even on a hung mount.
    """
    if len(items) <= 1:
        return list(map(step, items))

    def run_step(item: _Item) -> _Result:
        check_cancelled()
        return step(item)

    whole = Call(supervises=True)
    (results,) = whole.results(
        lambda _: (side_by_side(run_step, items, calls_max),), None, None, CLEANUP_S
    )
    return results


def list_details(path: str) -> list[dict[str, Any]]:
    """``LocalFileSystem.ls`` with details. This must run in a call."""
    details = _LOCAL.info(path)
    if details["type"] != "directory":
        return [details]

    with os.scandir(path) as entries:
        return list(filter(None, side_by_side(_details_of, entries)))


def _details_of(entry: os.DirEntry[str]) -> Any:
    check_cancelled()
    try:
        return _LOCAL.info(entry)
    except FileNotFoundError:  # removed since the listing
        return None
