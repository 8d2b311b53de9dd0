"""Which disconnects cancel a request."""

import asyncio
from contextlib import closing

import pytest

from swarmcache.engine.client.files.messages import get_line
from swarmcache.engine.client.local_socket import Connection
from swarmcache.engine.daemon.local.dispatch import Dispatcher
from swarmcache.engine.daemon.local.ipc import LocalServer
from swarmcache.engine.wire.local import Get, Working


@pytest.mark.parametrize(
    ("cancellable", "wait_s", "detaches", "cancels"),
    [
        (True, None, False, True),
        (True, 3600, False, True),
        (True, 0, False, False),
        (True, None, True, False),
        (False, None, False, False),
    ],
)
async def test_only_an_unannounced_early_disconnect_cancels(
    tmp_path, cancellable, wait_s, detaches, cancels
):
    path, asked = tmp_path / "run" / "daemon.sock", asyncio.Future()
    dispatcher = Dispatcher(asyncio.create_task)
    dispatcher.route(Get, lambda *request: asked.set_result(request))

    with closing(LocalServer(path, dispatcher.dispatch)):
        with closing(Connection(bytes(path))) as client:
            client.send(get_line(b"/file", wait_s, cancellable=cancellable), 1)
            connection, get, fds = await asked
            connection.close_files_here(fds)
            assert not connection.has_cancelled(get)
            if detaches:
                client.detach()

        connection.send(Working())  # fails before the daemon has read on

        assert connection.has_cancelled(get) == cancels
