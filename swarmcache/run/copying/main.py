"""Prepares one call of a copy tool."""

from __future__ import annotations

import os
from contextlib import suppress

from swarmcache.run.copying import rsync_words
from swarmcache.run.copying.arguments import BadArguments


def prepare(
    tool: str, real: str, words: list[str], environ: dict[str, str], *, is_announced: bool
) -> None:
    """Return once the real tool may begin with ``words``.

    They are edited in place, so that the caller still has a list from a pipe after an error.
    ``is_announced``: the call may meet a mount or leave a copy. Only rsync gets here otherwise.
    """
    with suppress(BadArguments):  # the tool will say what is wrong
        arguments = rsync_words.read(real, words, environ) if tool == "rsync" else None
        if arguments is not None:
            rsync_words.resolve_links(arguments)
        if not is_announced:
            return

        from swarmcache.run.copying import coreutils, rsync  # these take most of the time
        from swarmcache.writeback.releases import Writes, announce

        writes = Writes()
        if arguments is None:
            coreutils.plan(tool, words, environ, writes)
        else:
            words[:] = rsync.plan(real, arguments, environ, writes)

        if connection := announce(writes.call):
            os.set_inheritable(connection.detach(), True)  # it ends when the tool exits
