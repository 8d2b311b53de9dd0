"""``status``, ``replicas`` and ``forget`` on a head without a daemon, and ``status --watch``."""

from __future__ import annotations

import json
import os
import pty
import signal
import socket
import subprocess
import termios
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from swarmcache.engine.commands.app import run
from swarmcache.engine.net.this_host import is_this_host
from swarmcache.engine.terminal.layout import CLEAR_BELOW, CLEAR_LINE, HOME
from swarmcache.tools.status.node_queries import ranks_users
from swarmcache.values.units import HostPort
from testbed.box import wait_until
from tests.support.local_daemons import COMMAND, PATIENCE_S, LocalDaemons, LocalNode, Server
from tests.support.users import OWN_NAME

pytestmark = pytest.mark.slow

Run = Callable[..., tuple[int, str, str]]


@dataclass
class Cluster:
    tracker: Server
    nodes: list[LocalNode]
    secret: Path
    source: Path


def write_secret(file: Path) -> Path:
    file.touch(0o600)
    file.write_text(os.urandom(16).hex())
    return file


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Two nodes that hold one file."""
    directory = tmp_path_factory.mktemp("head")
    secret, source = write_secret(directory / "secret"), directory / "source"
    source.write_bytes(b"x" * 1000)
    settings = f'[cluster]\nsecret_file = "{secret}"\n[file_servers.fs]\npaths = ["{source}"]\n'
    with LocalDaemons(directory) as local:
        tracker = local.start_tracker(settings)
        nodes = [local.start_daemon(name, settings) for name in "ab"]
        for node in nodes:
            node.get(source)
        yield Cluster(tracker, nodes, secret, source)


@pytest.fixture
def on_head(cluster: Cluster, tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> Run:
    """Run a command with settings whose socket does not exist. Gives exit code, stdout, stderr."""

    def run_it(
        *arguments: str, secret: Path | str = cluster.secret, tracker: str = cluster.tracker.address
    ) -> tuple[int, str, str]:
        config = tmp_path / "head.toml"
        config.write_text(
            f'[cluster]\ntracker = "{tracker}"\nsecret_file = "{secret}"\n'
            f'[daemon]\nsocket = "{tmp_path}/daemon.sock"\n'
            f'[run]\ncache_dir = "{tmp_path}"\n'  # so that no kept cache is found
        )
        capfd.readouterr()
        return run([*arguments, f"--config={config}"]), *capfd.readouterr()

    return run_it


def test_status_on_the_head_node_comes_from_the_tracker(cluster: Cluster, on_head: Run) -> None:
    code, out, err = on_head("status", "--json")

    assert (code, err) == (0, "")
    status = json.loads(out)
    nodes = {each["node"] for each in status.pop("cluster")["nodes"]}
    assert nodes == {node.address for node in cluster.nodes}
    users = status.pop("users")
    assert (users["silent"], users["unasked"]) == ([], 0)
    assert status == {"node": None, "members": None, "reason": ""}
    assert "Cluster: 2 nodes (2 connected)" in on_head("status")[1]
    assert json.loads(on_head("status", "--tracker", "--json")[1])["nodes"] == 2
    assert "disconnected" not in cluster.tracker.said()


def test_replicas_on_the_head_node_come_from_the_nodes(cluster: Cluster, on_head: Run) -> None:
    code, out, err = on_head("replicas", "--json", str(cluster.source))

    assert (code, err) == (0, "")
    (file,) = json.loads(out)
    assert (file["path"], file["size_bytes"]) == (str(cluster.source), 1000)
    assert file["nodes"] == sorted(node.address for node in cluster.nodes)
    assert on_head("replicas", "--json", "/other") == (0, "[]\n", "")


def test_forget_works_on_the_head_node(cluster: Cluster, on_head: Run) -> None:
    first, second = cluster.nodes
    first.wait_until_idle()

    code, out, err = on_head("forget", "--unused-for=0", "--node", first.address)

    assert (code, out, err) == (0, f"{first.address}: 1 files dropped, 1000 B; 0 kept\n", "")
    assert (len(first.listed()), len(second.listed())) == (0, 1)
    first.get(cluster.source)


def test_only_an_admin_on_the_trackers_host_asks_the_nodes_for_their_users(
    cluster: Cluster, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def status() -> dict[str, Any]:
        assert run(["status", "--json", f"--socket={cluster.nodes[0].socket}"]) == 0
        return dict(json.loads(capfd.readouterr().out))

    def nodes_with_own_copies() -> int:
        return sum(each["user"] == OWN_NAME for each in status()["users"]["shares"])

    wait_until(lambda: nodes_with_own_copies() == 2, PATIENCE_S, "the usage of both nodes")
    as_user = status()
    as_user["node"]["settings"] = None
    assert not ranks_users(as_user)
    monkeypatch.setattr("swarmcache.tools.status.node_queries.is_this_host", lambda _: False)
    assert "users" not in status()


@pytest.mark.parametrize("command", ["status", "replicas", "forget --user=ann"])
def test_the_head_node_needs_the_secret(on_head: Run, tmp_path: Path, command: str) -> None:
    code, out, err = on_head(*command.split(), secret=tmp_path / "unreadable")
    assert (code, out) == (1, "")
    assert "needs the cluster's secret" in err and "run this as root" in err

    code, out, err = on_head(*command.split(), secret=write_secret(tmp_path / "other"))
    assert (code, out) == (1, "")
    assert "asking the tracker failed" in err and "secret" in err


@pytest.mark.parametrize("typo", ["rak", "sockets"])
def test_without_a_daemon_status_names_a_typo_in_the_settings(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], typo: str
) -> None:
    config = tmp_path / "head.toml"
    config.write_text(f'[daemon]\nsocket = "{tmp_path}/daemon.sock"\n{typo} = "a"\n')

    assert run(["status", f"--config={config}"]) == 1

    said = capfd.readouterr().err
    assert said.count(f"daemon.{typo}: there is no such setting") == 1
    assert "swarmcache run" not in said


def test_without_a_secret_file_only_the_trackers_user_asks_it_directly(
    on_head: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with LocalDaemons(tmp_path) as local:
        tracker = local.start_tracker().address
        for command in ("status", "replicas"):
            assert on_head(command, secret="none", tracker=tracker)[0] == 0

        monkeypatch.setattr(os, "geteuid", lambda: 1234)
        assert on_head("status", secret="none", tracker=tracker)[0] == 1
    assert not os.path.lexists("/var/tmp/swarmcache-1234/private")


def test_a_missing_daemon_is_an_error_where_one_is_expected(
    on_head: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    named = on_head("status", f"--socket={tmp_path}/other.sock")
    with monkeypatch.context() as patch:
        patch.setattr("swarmcache.tools.status.head_node.is_this_host", lambda _: False)
        on_another_host = on_head("status")
    with socket.socket(socket.AF_UNIX) as crashed:
        crashed.bind(f"{tmp_path}/daemon.sock")

    for code, out, err in (named, on_another_host, on_head("status")):
        assert (code, out) == (1, "")
        assert err.startswith("swarmcache: no daemon answers") and "the tracker" not in err


def test_only_a_local_address_is_this_host() -> None:
    assert is_this_host(HostPort("127.0.0.1", 7380))
    assert not is_this_host(HostPort("203.0.113.77", 7380))  # reserved for documentation


# --- watch ----------------------------------------------------------------------------------------


@contextmanager
def watching(node: LocalNode, stdout: int, *options: str) -> Iterator[None]:
    """Run ``status`` during the block, and check that Ctrl-C ends it without a traceback."""
    words = [*COMMAND, "status", "--interval=0.1", f"--socket={node.socket}", *options]
    with subprocess.Popen(
        words,
        stdout=stdout,
        stderr=subprocess.PIPE,
        env={"TERM": "xterm"},
        # A shell starts background jobs, such as a test run, with SIGINT ignored.
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # noqa: PLW1509
    ) as process:
        try:
            yield
            process.send_signal(signal.SIGINT)
            _, err = process.communicate(timeout=PATIENCE_S)
        finally:
            process.kill()
    assert process.returncode == 130
    assert b"Traceback" not in err


def test_watch_appends_to_a_file_through_a_restart(tmp_path: Path) -> None:
    text, objects = tmp_path / "text", tmp_path / "objects"

    def wait_for(file: Path, word: str) -> None:
        wait_until(lambda: word in file.read_text(), PATIENCE_S, word)

    with LocalDaemons(tmp_path) as local, text.open("w") as first, objects.open("w") as second:
        node = local.start_daemon()
        with watching(node, first.fileno()), watching(node, second.fileno(), "--json"):
            wait_for(text, node.address)
            wait_for(objects, node.address)
            node.kill()
            wait_for(text, "no daemon answers")
            local.start_tracker()
            local.start_daemon()
            wait_for(text, "tracker connected")
            wait_for(objects, '"tracker_connected": true')

    assert "\x1b" not in text.read_text()
    for line in objects.read_text().splitlines():
        assert json.loads(line).keys() - {"users"} == {
            "node",
            "cluster",
            "reason",
            "members",
            "time_s",
        }


def test_watch_redraws_a_terminal_within_its_size(cluster: Cluster) -> None:
    ours, theirs = pty.openpty()
    termios.tcsetwinsize(theirs, (6, 50))
    os.set_blocking(ours, False)
    shown = bytearray()

    def two_frames() -> bool:
        with suppress(BlockingIOError):
            shown.extend(os.read(ours, 1 << 16))
        return shown.count(CLEAR_BELOW.encode()) >= 2

    with open(ours, "rb"), open(theirs, "wb"), watching(cluster.nodes[0], theirs):
        wait_until(two_frames, PATIENCE_S, "two frames")

    frame = shown.decode().split(HOME)[2].partition(CLEAR_BELOW)[0]
    rows = frame.replace(CLEAR_LINE, "").splitlines()
    assert len(rows) == 5 and max(map(len, rows)) <= 50
    assert rows[1].startswith("This node") and rows[-1].endswith("more lines)")


@pytest.mark.parametrize("interval", ["0", "soon", "-1", "99999999d"])
def test_a_bad_interval_is_a_usage_error(on_head: Run, interval: str) -> None:
    code, _, err = on_head("status", f"--interval={interval}")

    assert code == 2 and "--interval" in err
