"""Concurrent clients of one real daemon do not disturb each other.

They run as the same user, so they share one path for each source.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random

import pytest

from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.engine.client.files.messages import get_line
from swarmcache.engine.client.local_socket import Connection, request_line
from testbed.box import wait_until
from tests.support.descriptors import has_open
from tests.support.local_daemons import PATIENCE_S, LocalDaemons, LocalNode

pytestmark = pytest.mark.slow

MIB = 1 << 20


@pytest.fixture
def local(tmp_path: Path) -> Iterator[LocalDaemons]:
    with LocalDaemons(tmp_path) as local:
        local.start_tracker()
        yield local


def ask(node: LocalNode, source: Path, more: bytes = b"") -> Connection:
    """Send a ``get`` request without waiting for the reply."""
    connection = Connection(bytes(node.socket))
    with source.open("rb") as file:
        connection.send(get_line(bytes(source), None) + more, file.fileno())
    return connection


@pytest.mark.parametrize("gone", [False, True])
def test_a_late_old_version_does_not_replace_the_new_one(
    local: LocalDaemons, tmp_path: Path, gone: bool
) -> None:
    """``gone``: the client that wanted the old version has disconnected when it arrives."""
    source = tmp_path / "source"
    source.write_bytes(Random(1).randbytes(4 * MIB))
    shared = f'[file_servers.sources]\npaths = ["{tmp_path}"]\n'
    local.start_daemon("b", shared).get(source)
    node = local.start_daemon("a", f'{shared}[transfer]\ndownload_rate_max = "4MiB"\n')
    late = ask(node, source)
    with BaseClient(bytes(node.socket)) as client:
        wait_until(lambda: client.status()["node"]["downloads"], PATIENCE_S, "the old version")
        (tmp_path / "beside").write_bytes(b"new")
        (tmp_path / "beside").rename(source)
        path = client.get(source, strict=True)
        assert client.status()["node"]["downloads"], "the old version came too early"
        if gone:
            late.close()

        def has_come() -> bool:
            assert Path(path).read_bytes() == b"new"
            return not client.status()["node"]["downloads"]

        wait_until(has_come, PATIENCE_S, "all of the old version")
        assert has_come()
    late.close()


def test_a_file_rewritten_within_one_mtime_tick_is_cached_in_its_final_state(
    local: LocalDaemons, tmp_path: Path
) -> None:
    """A fast job can do this on a file server with whole-second timestamps."""
    node = local.start_daemon()
    source = tmp_path / "source"
    time_ns = time.time_ns() // 10**9 * 10**9

    def write(data: bytes) -> None:
        source.write_bytes(data)
        os.utime(source, ns=(time_ns, time_ns))

    write(b"first")
    with BaseClient(bytes(node.socket)) as client, ThreadPoolExecutor(1) as threads:
        early = threads.submit(client.get, source, strict=True)
        wait_until(
            lambda: early.done() or client.status()["node"]["downloads"],
            PATIENCE_S,
            "the daemon to begin",
        )
        write(b"later")
        early.result(PATIENCE_S)
        assert Path(client.get(source, strict=True)).read_bytes() == b"later"


def test_a_client_that_disconnects_during_the_lookup_does_not_affect_others(
    local: LocalDaemons, tmp_path: Path
) -> None:
    """The daemon notices the disconnect when it sends progress."""
    node = local.start_daemon()
    source = tmp_path / "source"
    source.write_bytes(b"content")
    # The daemon checks for a disconnect only after it has handled all requests.
    ask(node, source, 1000 * request_line("release", hold=1)).close()
    with BaseClient(bytes(node.socket)) as client:
        client.get(source, strict=True)
    assert "Traceback" not in node.said()


def test_a_source_that_is_replaced_before_the_daemon_looks_at_it_is_cached_as_it_is_then(
    local: LocalDaemons, tmp_path: Path
) -> None:
    node = local.start_daemon()
    source = tmp_path / "source"
    source.write_bytes(b"old")
    with BaseClient(bytes(node.socket)) as client, ThreadPoolExecutor(1) as threads:
        node.process.send_signal(signal.SIGSTOP)
        asked = threads.submit(client.get, source, strict=True)
        wait_until(lambda: has_open(source), PATIENCE_S, "the client to open it")
        (tmp_path / "beside").write_bytes(b"new")
        (tmp_path / "beside").rename(source)
        node.process.send_signal(signal.SIGCONT)
        assert Path(asked.result(PATIENCE_S)).read_bytes() == b"new"
