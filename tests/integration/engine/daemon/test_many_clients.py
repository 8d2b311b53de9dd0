"""A user who exceeds the daemon's connection limit still gets no fallback."""

from __future__ import annotations

import asyncio
import os
import socket
import sys
from contextlib import closing
from pathlib import Path

import pytest

from swarmcache.engine.daemon.local import ipc as local_server
from swarmcache.engine.daemon.local.ipc import LocalConnection, LocalServer
from swarmcache.engine.wire.local import AnyRequest, Cached, Found, LookUp

FILES = 50


async def test_a_process_gets_all_its_copies_over_the_one_connection_that_it_may_have(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_server, "CLIENTS_PER_USER_MAX", 1)

    def handle(connection: LocalConnection, request: AnyRequest, fds: list[int]) -> None:
        connection.close_files_here(fds)
        if isinstance(request, LookUp):
            connection.send(Found([None] * len(fds)))
        else:
            connection.send(Cached(os.fsencode(sources[0]), hit=True))

    sources = [tmp_path / str(number) for number in range(FILES)]
    for source in sources:
        source.write_bytes(b"content")
    path = tmp_path / "daemon.sock"
    with closing(LocalServer(path, handle)), socket.socket(socket.AF_UNIX) as other:
        other.connect(os.fspath(path))  # takes the only shared connection
        process = await asyncio.create_subprocess_exec(
            Path(sys.executable).with_name("swarmcache"),
            "get",
            *sources,
            env=os.environ | {"SWARMCACHE_SOCKET": os.fspath(path)},
            stdout=asyncio.subprocess.PIPE,
        )
        printed, _ = await process.communicate()

    assert printed.decode().splitlines() == [os.fspath(sources[0])] * FILES
