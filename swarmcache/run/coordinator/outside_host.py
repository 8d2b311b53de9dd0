"""Protects the originals of ``--data`` on a host that is no node, as under ``salloc``.

That host has no copies, but a script there still takes the path of ``--data`` for scratch space. So
the path leads to a read-only mount of the original. The command stays outside the namespace of that
mount, so it keeps its groups and its setuid programs.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import ExitStack

from swarmcache.engine.client.names import may_be_bundle
from swarmcache.run.logic.protocol import Input
from swarmcache.run.mounts import namespace, read_only
from swarmcache.run.originals import may_write_to
from swarmcache.system.console import report

# Has the record of the namespace, in a place where neither the command nor a task looks for one.
_HOLDING = b".swarmcache-host"
_NO_NODE = "this host is not one of the job's nodes"


def protect_originals(inputs: Sequence[Input], directory: bytes, stack: ExitStack) -> None:
    """Turn the links in ``directory`` to mounts that end with ``stack``, or else warn.

    It asks the file server. An original that is too large for a quick look counts as writable,
    since its mount costs less than a search of all its entries in each job.
    """
    writable = {
        index: given
        for index, given in enumerate(inputs)
        if given.promises_copy and may_write_to(given)
    }
    if not writable:
        return

    if obstacle := _mount(writable, directory, stack):
        options = ", ".join(given.option for given in writable.values())
        report(
            f"{options}: {_NO_NODE}, and a write here may change the original, which cannot be"
            f" mounted read-only: {obstacle}"
        )

    # A script passes the lines of a bundle on to the nodes, which lack this host's mounts.
    for given in writable.values():
        if may_be_bundle(given.path, None):
            report(f"{given.option}: {_NO_NODE}, so here it lists the writable originals")


def _mount(inputs: dict[int, Input], directory: bytes, stack: ExitStack) -> str:
    """Mount these originals, by index, in a new namespace. Returns the obstacle, or ""."""
    holding = os.path.join(directory, _HOLDING)
    try:
        os.mkdir(holding)
        namespace.hold(os.fsdecode(holding), stack)
    except OSError as error:
        return str(error.strerror)
    return read_only.protect_originals(inputs, [directory], holding, stack, is_job_outside=True)
