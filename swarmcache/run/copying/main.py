"""Prepares one call of a copy tool."""

from __future__ import annotations

import os

from swarmcache.run.copying import coreutils, rsync
from swarmcache.run.copying.arguments import BadArguments
from swarmcache.writeback.releases import Writes, announce


def prepare(tool: str, real: str, arguments: list[str], environ: dict[str, str]) -> list[str]:
    """Return the arguments for the real tool, once it may begin."""
    writes = Writes()
    try:
        if tool == "rsync":
            arguments = rsync.plan(real, arguments, environ, writes)
        else:
            coreutils.plan(tool, arguments, environ, writes)
    except BadArguments:  # the tool will say what is wrong
        return arguments

    if connection := announce(writes.call):
        os.set_inheritable(connection.detach(), True)  # it ends when the tool exits
    return arguments
