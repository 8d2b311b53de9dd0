"""Finds out whether a client's user may still read sources, by opening them with the user's rights.

Invariant: access counts as lost only if the file system answers EACCES. A source that is missing,
or whose file server fails or hangs, is not lost.
"""

from __future__ import annotations

import asyncio
import errno
import os
import stat
from collections.abc import Sequence

from swarmcache.engine.daemon.context import Context
from swarmcache.engine.daemon.credentials import Credentials, acting_as
from swarmcache.engine.daemon.local.ipc import LocalConnection
from swarmcache.system.files.descriptors import closing_fd
from swarmcache.system.linux import O_PATH

DENIED = "you may no longer read its source"
OPEN_MAX_S = 3.0  # then the file server counts as hung, for the rest of the request
OPENS_MAX = 4  # at once: half of the user's threads for one mount


class ReadAccess:
    """The checks of one request. Root passes all of them, since it acts on others' copies."""

    def __init__(self, context: Context, connection: LocalConnection) -> None:
        self._context = context
        self._credentials = connection.credentials
        self._hung: set[bytes | None] = set()  # mount points
        self._ahead: dict[bytes, bool] = {}  # whether each path of ``check_ahead`` is denied

    async def check_ahead(self, paths: Sequence[bytes]) -> None:
        """Check several paths at once, for the next calls of ``denied``. Raises NoThread."""
        self._ahead = {}
        denied = await self.denied(paths)
        self._ahead = {path: path in denied for path in paths}

    async def denied(self, paths: Sequence[bytes]) -> set[bytes]:
        """The real paths among these that the user may not read. Raises NoThread."""
        denied: set[bytes] = set()
        if self._credentials.uid == 0:
            return denied

        for start in range(0, len(paths), OPENS_MAX):
            batch = paths[start : start + OPENS_MAX]
            answers = await asyncio.gather(*map(self._is_denied, batch))
            denied.update(path for path, answer in zip(batch, answers, strict=True) if answer)
        return denied

    async def _is_denied(self, path: bytes) -> bool:
        """Try to open one path. A mount that times out is not tried again."""
        if path in self._ahead:
            return self._ahead.pop(path)

        mount, credentials = self._context.examiner.mount_point(path), self._credentials
        if mount in self._hung:
            return False
        threads = self._context.threads.examine
        try:
            async with asyncio.timeout(OPEN_MAX_S):
                return await threads.run(credentials.uid, mount, _refuses, path, credentials)
        except TimeoutError:
            self._hung.add(mount)
            return False


def _refuses(path: bytes, credentials: Credentials) -> bool:
    """Whether opening a path as this user fails with EACCES.

    Runs in a thread. The type is checked first, because opening a device has side effects.
    """
    try:
        with acting_as(credentials), closing_fd(os.open(path, O_PATH | os.O_CLOEXEC)) as fd:
            if stat.S_IFMT(os.fstat(fd).st_mode) in (stat.S_IFREG, stat.S_IFDIR):
                flags = os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC
                os.close(os.open(f"/proc/self/fd/{fd}", flags))
    except OSError as error:
        return error.errno == errno.EACCES
    return False
