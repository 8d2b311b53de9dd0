"""Socket activation: jobs do not notice a restart, and do not wait for a daemon that cannot
start."""

from __future__ import annotations

import os
import socket
import stat
import threading
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest

from swarmcache.engine.client.answers import Answer, Progress
from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.engine.daemon.local import listener as module
from swarmcache.engine.daemon.local.listener import check_passed, passed_socket
from swarmcache.errors import LocalError
from swarmcache.writeback.copy import copy_files
from tests.support.disk_helpers import as_stranger, needs_root
from tests.support.local_daemons import PATIENCE_S, EndedEarly, LocalDaemons

PATIENT = '[get]\nstall = "60s"\n'


@pytest.fixture
def local(tmp_path: Path) -> Iterator[LocalDaemons]:
    with LocalDaemons(tmp_path) as local:
        yield local


def ask_in_vain(jobs: ThreadPoolExecutor, client: BaseClient, path: Path) -> Future[Answer]:
    """A request that the daemon has accepted but cannot answer without a tracker."""
    waits = threading.Event()

    def wait(progress: Progress) -> None:
        if progress.waiting_for:
            waits.set()

    asked = jobs.submit(client.get, path, None, wait)
    assert waits.wait(PATIENCE_S)
    return asked


@pytest.mark.slow
def test_no_job_notices_that_the_daemon_is_restarted(local: LocalDaemons, tmp_path: Path) -> None:
    for name in ("first", "second"):
        (tmp_path / name).write_text(name)
    held = local.hold_socket()
    path = held.getsockname()
    os.chmod(path, 0o640)
    with ThreadPoolExecutor() as jobs, BaseClient(path) as client:
        former = local.start_daemon(settings=PATIENT, held=held)
        asked_before = ask_in_vain(jobs, client, tmp_path / "first")
        former.end()
        asked_meanwhile = jobs.submit(client.get_many, [tmp_path / "first", tmp_path / "second"])
        copies = copy_files(client, [bytes(tmp_path / "second")], bytes(tmp_path / "third"))
        copied_meanwhile = jobs.submit(list, copies)
        local.start_tracker()
        local.start_daemon(settings=PATIENT, held=held)

        answers = [asked_before.result(PATIENCE_S), *asked_meanwhile.result(PATIENCE_S)]
        (copied,) = copied_meanwhile.result(PATIENCE_S)

    assert [answer.reason for answer in answers if not answer.cached] == []
    assert (copied.error, copied.unsupervised) == ("", "")
    assert stat.S_IMODE(os.stat(path).st_mode) == 0o640  # the daemon does not own the file


@pytest.mark.slow
def test_without_socket_activation_a_stop_ends_all_waiting_requests(
    local: LocalDaemons, tmp_path: Path
) -> None:
    (tmp_path / "file").write_text("content")
    node = local.start_daemon(settings=PATIENT)
    with ThreadPoolExecutor() as jobs, BaseClient(bytes(node.socket)) as client:
        asked = ask_in_vain(jobs, client, tmp_path / "file")
        node.end()

        assert "no daemon answers" in asked.result(timeout=1).reason


@pytest.mark.slow
@pytest.mark.parametrize("settings", ["", "no_such_setting = 1"])
def test_a_daemon_that_cannot_start_keeps_no_job_waiting(
    local: LocalDaemons, tmp_path: Path, settings: str
) -> None:
    (tmp_path / "no directory").touch()
    held = local.hold_socket()
    with ThreadPoolExecutor() as jobs, BaseClient(held.getsockname()) as client:
        asked = jobs.submit(client.get, tmp_path / "no directory")
        for _ in range(3):
            with pytest.raises(EndedEarly):
                local.start_daemon("a", settings, tmp_path / "no directory", held=held)

        assert "ended before it read the request" in asked.result(timeout=1).reason


# --- unusable sockets -----------------------------------------------------------------------------


@pytest.fixture
def listener(tmp_path: Path) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(bytes(tmp_path / "daemon.sock"))
        yield listener


def take(
    passed: socket.socket, path: Path, monkeypatch: pytest.MonkeyPatch, count: int = 1
) -> None:
    """Run the start-up checks of a daemon that was passed this socket."""
    monkeypatch.setenv("LISTEN_PID", str(os.getpid()))
    monkeypatch.setenv("LISTEN_FDS", str(count))
    monkeypatch.setattr(module, "_FIRST_FD", os.dup(passed.fileno()))
    with passed_socket() as taken:
        assert taken is not None
        assert not taken.get_inheritable()
        check_passed(taken, path)


def test_a_socket_that_clients_would_not_find_is_refused(
    listener: socket.socket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "daemon.sock"
    with pytest.raises(LocalError, match="correct ListenStream="):
        take(listener, path, monkeypatch)
    listener.listen()
    take(listener, path, monkeypatch)
    with pytest.raises(LocalError, match="given one socket"):
        take(listener, path, monkeypatch, count=2)
    with pytest.raises(LocalError, match="another"):
        take(listener, tmp_path / "another.sock", monkeypatch)
    with socket.create_server(("127.0.0.1", 0)) as other, pytest.raises(LocalError):
        take(other, path, monkeypatch)


@needs_root
def test_a_socket_that_another_user_has_opened_is_refused(
    listener: socket.socket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with as_stranger():
        listener.listen()

    with pytest.raises(LocalError, match="opened by uid 65534"):
        take(listener, tmp_path / "daemon.sock", monkeypatch)


def test_sockets_for_another_process_are_not_taken(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LISTEN_PID", str(os.getppid()))
    monkeypatch.setenv("LISTEN_FDS", "1")

    with passed_socket() as passed:
        assert passed is None
