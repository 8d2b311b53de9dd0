"""Which disconnects cancel a request, and how a client asks a daemon that knows no cancellation."""

import asyncio
from contextlib import closing

import pytest

from swarmcache.client.connection.local_socket import Connection
from swarmcache.client.daemon_client import Client
from swarmcache.client.files.messages import get_line
from swarmcache.daemon.local.dispatch import Dispatcher
from swarmcache.daemon.local.ipc import LocalServer
from swarmcache.protocol.local import Failed, Get, Working
from tests.support.scripted_daemon import HANG_UP, ScriptedDaemon, caching_in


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


def test_a_daemon_that_refuses_the_mark_is_asked_without_it_from_then_on(tmp_path):
    source = tmp_path / "file"
    source.write_text("content")

    def answer(asked):
        if asked.request.cancellable is True:
            return [Failed("not a request"), HANG_UP]
        return caching_in(tmp_path / "cache")(asked)

    with ScriptedDaemon(tmp_path, answer) as daemon, Client(bytes(daemon.path)) as client:
        assert all(client.get(source).cached for _ in range(2))

    assert [each.request.cancellable is True for each in daemon.asked] == [True, False, False]
