"""The daemon starts exactly in the socket directories that its clients trust."""

from __future__ import annotations

import os
from contextlib import closing, nullcontext
from pathlib import Path

import pytest

from swarmcache.engine.client.local_socket import Connection
from swarmcache.engine.daemon.local.ipc import LocalServer
from swarmcache.engine.daemon.local.listener import check_socket_directory
from swarmcache.errors import DaemonUnavailable, DirectoryUnusable
from tests.support.disk_helpers import needs_root
from tests.support.local_daemons import EndedEarly, LocalDaemons


@pytest.mark.parametrize(
    ("mode", "remedy"),
    [(0o700, ""), (0o755, ""), (0o2750, ""), (0o775, "run chmod go-w"), (0o1777, "name a socket")],
)
async def test_daemon_and_client_agree_on_a_directory(tmp_path: Path, mode: int, remedy: str):
    path = tmp_path / "run" / "daemon.sock"
    with closing(LocalServer(path, lambda *_: None)):
        path.parent.chmod(mode)
        with pytest.raises(DaemonUnavailable) if remedy else nullcontext():
            Connection(bytes(path)).close()

    refusal = pytest.raises(DirectoryUnusable, match=f"would not trust the daemon: {remedy}")
    with refusal if remedy else nullcontext():
        LocalServer(path, lambda *_: None).close()
    assert not path.exists()


@needs_root
def test_a_users_daemon_refuses_another_users_directory(tmp_path, monkeypatch):
    os.chown(tmp_path, 6001, 6001)
    check_socket_directory(tmp_path / "daemon.sock")  # its owner trusts root's daemon there

    monkeypatch.setattr(os, "geteuid", lambda: 6002)
    with pytest.raises(DirectoryUnusable, match="belongs to user 6001"):
        check_socket_directory(tmp_path / "daemon.sock")


@pytest.mark.slow
def test_the_directory_of_a_socket_from_systemd_is_checked_too(tmp_path: Path):
    with LocalDaemons(tmp_path) as local:
        held = local.hold_socket()
        (tmp_path / "run-a").chmod(0o775)
        with pytest.raises(EndedEarly, match="may be written by others"):
            local.start_daemon(held=held)
