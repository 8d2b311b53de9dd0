"""The inputs of ``run`` that are ``hf://`` names. Only jobs with one import this module."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence

import msgspec

from swarmcache.client.hub.jobs import Pinned, job_variables, make_hub_cache, pin
from swarmcache.commands import report
from swarmcache.commands.meter import Meter
from swarmcache.commands.run.inputs import Input, Kind
from swarmcache.commands.tally import Figures

_CACHE = b"hub-cache"  # in a node's directory of links; no variable can have this name


def pinned(each: Input, environ: Mapping[str, str]) -> Input:
    """Resolve the commit, and download what is missing. Raises SourceUnreadable."""
    meter, what = Meter(), f"downloading {os.fsdecode(each.path)}"
    try:
        found = pin(each.path, environ, lambda *counts: meter.show(Figures(what, *counts)))
    finally:
        meter.clear()
    if found.warning:
        report(found.warning)
    # Nothing loads an archive by name.
    encoded = msgspec.msgpack.encode(found) if each.kind is Kind.DATA else b""
    return msgspec.structs.replace(each, path=found.original, pinned=encoded)


def update_cache(directory: bytes, inputs: Sequence[Input], copies: Mapping[int, bytes]) -> None:
    """Have a node's Hub cache lead to ``copies``, by index, or to the originals. Raises OSError."""
    paths = [(_pin(it), copies.get(index, it.path)) for index, it in enumerate(inputs) if it.pinned]
    make_hub_cache(os.path.join(directory, _CACHE), paths)


def variables(
    inputs: Sequence[Input], directory: bytes | None, environ: Mapping[str, str]
) -> dict[str, str]:
    """The variables with which the job loads the inputs by name."""
    pins = [_pin(each) for each in inputs if each.pinned]
    return job_variables(pins, directory and os.path.join(directory, _CACHE), environ)


def _pin(each: Input) -> Pinned:
    return msgspec.msgpack.decode(each.pinned, type=Pinned)
