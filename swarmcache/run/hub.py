"""The inputs of ``run`` that are ``hf://`` names. Only jobs with one import this module.

To *pin* a name is to resolve it to one commit. Each node has a Hub cache made of links, through
which libraries that load a repository by its name find the copy.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence

import msgspec

from swarmcache.engine.terminal.meter import Meter
from swarmcache.engine.terminal.tally import Figures
from swarmcache.inputs.hub.jobs import Pinned, job_variables, make_hub_cache, pin
from swarmcache.inputs.hub.variables import OFFLINE_VARIABLES, Variables
from swarmcache.run.inputs import HUB_CACHE, placeholders
from swarmcache.run.logic.protocol import Input, InputKind
from swarmcache.system.console import report

_OFFLINE = (
    "set HF_HUB_OFFLINE=1, so that hf:// inputs load by name: other repositories are not updated,"
    " and uploads fail"
)
_REDIRECTED = (
    "set HF_HUB_CACHE, so that hf:// inputs load by name: other repositories that the job downloads"
    " are deleted when it ends"
)


def pinned(each: Input, environ: Mapping[str, str]) -> Input:
    """Resolve the commit, and download what is missing. Raises SourceUnreadable."""
    meter, what = Meter(), f"downloading {os.fsdecode(each.path)}"

    def show(done_bytes: int, total_bytes: int) -> None:
        meter.show(Figures(what, done_bytes, total_bytes))

    try:
        # A mount shows the Hub cache as it is, so the job lacks only what it would lack anyway.
        found = pin(each.path, environ, show, accepts_part=each.kind is InputKind.MOUNT)
    finally:
        meter.clear()
    if found.warning:
        report(found.warning)
    # Nothing loads an archive by name.
    encoded = msgspec.msgpack.encode(found) if each.kind is InputKind.DATA else b""
    return msgspec.structs.replace(each, path=found.original, pinned=encoded)


def update_cache(directory: bytes, inputs: Sequence[Input], copies: Mapping[int, bytes]) -> None:
    """Point a node's Hub cache at the copies, or at the originals of inputs that have none.

    ``copies`` has the path of each copy by the index of its input. Raises OSError.
    """
    paths = [(_pin(it), copies.get(index, it.path)) for index, it in enumerate(inputs) if it.pinned]
    make_hub_cache(os.path.join(directory, HUB_CACHE), paths)


def variables(
    command: Sequence[str],
    inputs: Sequence[Input],
    directory: bytes | None,
    environ: Mapping[str, str],
) -> dict[str, str]:
    """The variables with which the job finds its Hub inputs. Reports what else they change."""
    pins = [_pin(each) for each in inputs if each.pinned]
    answered = all(each.hub_answered for each in pins)
    names = {each.name for each in inputs if each.pinned}
    has_all_paths = names <= placeholders(command)  # the command gets each input as {NAME}
    by_name = not (answered and has_all_paths)  # loading by repository name must work

    cache = directory and os.path.join(directory, HUB_CACHE)
    result = job_variables(pins, cache, environ, by_name=by_name)
    if by_name and not Variables(environ).offline:
        remedy = "; to avoid that, pass each as {NAME}" if answered else ""
        if result.get(OFFLINE_VARIABLES[0]) == "1":
            report(_OFFLINE + (remedy or "; to avoid that, set HF_HUB_OFFLINE=0"))
        elif cache:
            report(_REDIRECTED + remedy)
    return result


def _pin(each: Input) -> Pinned:
    return msgspec.msgpack.decode(each.pinned, type=Pinned)
