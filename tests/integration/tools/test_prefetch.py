"""prefetch, with real daemons."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from swarmcache.engine.client.cache_client import ask
from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.engine.commands.app import run
from swarmcache.engine.wire.local import PREFETCH_FILES_MAX, Answer, End, FileListed, Ls, Placed
from swarmcache.store.room.space import UNCOUNTED_MAX_BYTES
from swarmcache.tools.prefetch.command import run_prefetch
from testbed.box import wait_until
from tests.support.disk_helpers import as_stranger, needs_root
from tests.support.local_daemons import COMMAND, PATIENCE_S, LocalDaemons, LocalNode
from tests.support.scripted_daemon import Asked, ScriptedDaemon
from tests.support.users import ANN, BEN

pytestmark = pytest.mark.slow

SIZE_BYTES = 300_000  # two chunks

Prefetch = Callable[..., tuple[int, list[dict[str, Any]], str]]


class Cluster:
    """Three nodes, the last with little free space, and sources on a file server."""

    def __init__(self, local: LocalDaemons, directory: Path) -> None:
        self.local = local
        self.sources = directory / "sources"
        settings = f'[file_servers.fs]\npaths = ["{self.sources}"]\n'
        self.tracker = local.start_tracker()
        small = f"cache.max_usage = {UNCOUNTED_MAX_BYTES + 2 * SIZE_BYTES}\n{settings}"
        self.nodes: dict[str, LocalNode] = {
            name: local.start_daemon(name, small if name == "c" else settings) for name in "abc"
        }

    def put(self, name: str | bytes, size_bytes: int = SIZE_BYTES) -> Path:
        path = self.sources / os.fsdecode(name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(os.urandom(size_bytes))
        return path

    def id_of(self, name: str) -> str:
        return self.nodes[name].address

    def holders(self, file: Path) -> str:
        """The names of the nodes that have the file."""
        found = ""
        for name, node in self.nodes.items():
            with BaseClient(os.fsencode(node.socket)) as client:
                (answer,) = ask(client.connections, Ls([os.fsencode(file)]))
            found += name if isinstance(answer, FileListed) else ""
        return found


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """A shared cluster whose sockets other users can reach. Each test has its own directory."""
    directory = Path(tempfile.mkdtemp(dir="/var/tmp", prefix="swarmcache-test-"))
    directory.chmod(0o755)
    try:
        with LocalDaemons(directory) as local:
            yield Cluster(local, directory)
    finally:
        shutil.rmtree(directory)


@pytest.fixture
def prefetch(cluster: Cluster, capfd: pytest.CaptureFixture[str]) -> Prefetch:
    """Run ``prefetch --json`` in this process on the first node: exit code, lines, stderr."""

    def prefetch_it(*arguments: str | Path) -> tuple[int, list[dict[str, Any]], str]:
        options = ["--socket", str(cluster.nodes["a"].socket), "--config", "/dev/null"]
        capfd.readouterr()
        code = run(["prefetch", "--json", *options, *map(str, arguments)])
        out, err = capfd.readouterr()
        return code, json.loads(out), err

    return prefetch_it


def test_a_file_reaches_the_named_node_and_the_reading_node(
    cluster: Cluster, prefetch: Prefetch
) -> None:
    file = cluster.put("one/file")

    code, lines, err = prefetch("--node", cluster.id_of("b"), file)

    assert (code, err) == (0, "")
    (line,) = lines
    name = line.pop("name")
    assert name == cluster.nodes["b"].status()["node"]["name"]
    assert line == {
        "path": str(file),
        "size_bytes": SIZE_BYTES,
        "node": cluster.id_of("b"),
        "placed": True,
        "hit": False,
        "reason": "",
    }
    assert cluster.holders(file) == "ab"


def test_a_get_on_that_node_is_a_hit_and_has_the_right_bytes(
    cluster: Cluster, prefetch: Prefetch
) -> None:
    file = cluster.put(b"hit/\xff file")
    assert prefetch("--node", cluster.id_of("b"), file)[0] == 0

    with BaseClient(os.fsencode(cluster.nodes["b"].socket)) as client:
        (answer,) = client.get_all([os.fsencode(file)])

    assert answer.hit
    assert Path(answer.path).read_bytes() == file.read_bytes()


def test_a_sparse_file_stays_sparse_on_other_nodes(cluster, prefetch):
    file = cluster.put("sparse/file", 5000)
    os.truncate(file, 8 << 20)

    code, _, err = prefetch("--node", cluster.id_of("b"), file)

    assert (code, err) == (0, "")
    [copy] = cluster.nodes["b"].get(file)
    assert os.stat(copy).st_blocks <= file.stat().st_blocks + 8
    assert Path(os.fsdecode(copy)).read_bytes() == file.read_bytes()


@needs_root
def test_a_prefetched_file_requires_read_access_to_the_source(
    cluster: Cluster, prefetch: Prefetch
) -> None:
    file = cluster.put("private/file")
    file.chmod(0o600)
    os.chown(file, ANN, ANN)
    assert prefetch("--node", cluster.id_of("b"), file)[0] == 0
    (listed,) = cluster.nodes["b"].listed(file)

    assert listed["copies"] == []
    other_user = cluster.nodes["b"].run("get", "--strict", file, uid=BEN)
    assert (other_user.returncode, other_user.stdout) == (1, b"")
    (path,) = cluster.nodes["b"].get(file, uid=ANN)
    assert b"/%d/" % ANN in path


@pytest.mark.parametrize("form", ["files", "directory"])
def test_the_requested_number_of_nodes_is_reached_idempotently(
    cluster: Cluster, prefetch: Prefetch, form: str
) -> None:
    files = [cluster.put(f"some-{form}/{number}", 1000) for number in range(20)]
    paths = files if form == "files" else [files[0].parent]

    code, lines, err = prefetch("--nodes", "2", *paths)
    again = prefetch("--nodes", "2", *paths)

    assert (code, err) == (0, "")
    nodes = {line["node"] for line in lines}
    assert len(nodes) == 2
    assert len(lines) == 40
    assert again[0] == 0
    assert all(line["hit"] for line in again[1])
    assert {line["path"] for line in again[1]} == {str(file) for file in files}


def test_a_full_node_is_replaced_by_another(cluster: Cluster, prefetch: Prefetch) -> None:
    big = cluster.put("room/big", 4 * SIZE_BYTES)

    code, lines, err = prefetch("--all", big)
    assert code == 3
    assert cluster.holders(big) == "ab"
    assert [line["node"] for line in lines if not line["placed"]] == [cluster.id_of("c")]
    assert "full" in err or "not enough free space" in err  # from gossip, or from the node

    code, lines, err = prefetch("--nodes", "3", big)
    assert code == 3
    assert "2 of 3 nodes have all files" in err


def test_missing_files_and_nodes_are_reported_and_the_rest_is_served(
    cluster: Cluster, prefetch: Prefetch
) -> None:
    file = cluster.put("there/file")
    bundle = cluster.put("there/list.bundle")
    bundle.write_text("file\nmissing\n")

    code, lines, err = prefetch("--node", cluster.id_of("b"), bundle)
    assert code == 1
    assert [(line["path"], line["placed"]) for line in lines] == [(str(file), True)]
    assert f"{str(bundle.parent / 'missing')!r}: No such file or directory" in err

    code, lines, err = prefetch("--node", "unknown", "--node", cluster.id_of("b"), file)
    assert code == 3
    assert "unknown is skipped from now on: no node of this name is known" in err
    assert {line["node"]: line["placed"] for line in lines} == {
        "unknown": False,
        cluster.id_of("b"): True,
    }


@needs_root
def test_unreadable_files_in_a_directory_are_reported_and_the_rest_is_fetched(
    cluster: Cluster, prefetch: Prefetch
) -> None:
    files = [cluster.put(f"whole/{name}", 1000) for name in ("top", "1/f", "2/f", "3/f")]
    tree = files[0].parent
    (tree / "out").symlink_to(cluster.put("beyond/file").parent)
    files.append(tree / "out" / "file")

    code, lines, err = prefetch("--node", cluster.id_of("b"), tree)
    assert (code, err) == (0, "")
    assert {line["path"] for line in lines if line["placed"]} == set(map(str, files))

    (tree / "closed").mkdir(mode=0o700)
    with as_stranger():
        code, lines, err = prefetch("--node", cluster.id_of("b"), tree)
    assert (code, err) == (1, f"swarmcache: '{tree}/closed': Permission denied\n")
    assert {line["path"] for line in lines if line["placed"]} == set(map(str, files))


def test_an_unreachable_node_is_reported(cluster: Cluster, prefetch: Prefetch) -> None:
    file = cluster.put("gone/file")
    settings = f'[file_servers.fs]\npaths = ["{cluster.sources}"]\n'
    with_d = cluster.local.start_daemon("d", settings)
    os.kill(with_d.process.pid, 19)  # SIGSTOP: the tracker still lists the node for a while

    code, lines, err = prefetch("--node", with_d.address, "--node", cluster.id_of("b"), file)

    assert code == 3
    assert {line["node"]: line["placed"] for line in lines} == {
        with_d.address: False,
        cluster.id_of("b"): True,
    }
    assert f"{with_d.address} is skipped from now on" in err
    with_d.kill()


def test_the_text_output_has_a_line_per_node(
    cluster: Cluster, capfd: pytest.CaptureFixture[str]
) -> None:
    file = cluster.put("shown/file")
    done = cluster.nodes["b"].run("prefetch", "--nodes", "1", file)

    assert done.stdout.decode().splitlines()[0].endswith(": 1 of 1 files, 293.0 KiB")


def test_a_truncated_array_is_not_valid_json(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "file"
    file.touch()
    tmp_path.chmod(0o700)

    def answer(asked: Asked) -> Iterator[Answer]:
        yield Placed(0, "127.0.0.1:1", "b")
        main = threading.main_thread().ident
        assert main is not None
        signal.pthread_kill(main, signal.SIGINT)

    with ExitStack() as stack:
        daemon = stack.enter_context(ScriptedDaemon(tmp_path, answer))
        client = stack.enter_context(BaseClient(bytes(daemon.path)))
        # The test runner may have SIGINT ignored, as a shell's background jobs do.
        former = signal.signal(signal.SIGINT, signal.default_int_handler)
        stack.callback(signal.signal, signal.SIGINT, former)
        paths = [bytes(file)]
        with pytest.raises(KeyboardInterrupt):
            run_prefetch(
                client, paths, nodes=[], copies=None, bundle=None, progress=False, as_json=True
            )

    with pytest.raises(json.JSONDecodeError):
        json.loads(capsys.readouterr().out)


@pytest.mark.slow
def test_prefetch_finishes_although_stdout_is_broken(tmp_path: Path) -> None:
    for number in range(PREFETCH_FILES_MAX + 1):
        (tmp_path / "files" / str(number)).parent.mkdir(exist_ok=True)
        (tmp_path / "files" / str(number)).touch()
    tmp_path.chmod(0o700)

    with (
        ScriptedDaemon(tmp_path, lambda _: [Placed(0, "127.0.0.1:1", "b"), End()]) as daemon,
        open("/dev/full", "w") as full,
    ):
        words = ["prefetch", "--json", "--all", f"--socket={daemon.path}", str(tmp_path / "files")]
        done = subprocess.run(
            [*COMMAND, *words],
            stdout=full,
            stderr=subprocess.PIPE,
            env={"PYTHONUNBUFFERED": "1"},
            check=False,
        )

        assert len(daemon.asked) == 2
    assert done.returncode == 1
    assert b"cannot write the result: No space left on device" in done.stderr


@pytest.mark.parametrize(
    "options", [[], ["--all", "--nodes", "2"], ["--node", "a", "--all"], ["--nodes", "0"]]
)
def test_exactly_one_node_selector_is_required(
    options: list[str], capfd: pytest.CaptureFixture[str]
) -> None:
    assert run(["prefetch", *options, "file"]) == 2
    assert "--node" in capfd.readouterr().err


def test_a_node_local_file_is_not_sent_to_other_nodes(
    cluster: Cluster, prefetch: Prefetch, tmp_path: Path
) -> None:
    file = tmp_path / "own"
    file.write_bytes(b"own")

    code, lines, err = prefetch("--all", file)

    assert (code, lines) == (1, [])
    assert "it is on a file system that only this machine sees" in err


def test_prefetch_works_during_tracker_failover(tmp_path: Path) -> None:
    """One of the nodes is the acting tracker."""
    file = tmp_path / "file"
    file.write_bytes(os.urandom(SIZE_BYTES))
    settings = f'[file_servers.fs]\npaths = ["{tmp_path}"]\n'
    with LocalDaemons(tmp_path) as local:
        tracker = local.start_tracker()
        nodes = [local.start_daemon(name, settings) for name in "ab"]
        wait_until(
            lambda: all(node.status()["node"]["gossip"]["others"] == 1 for node in nodes),
            PATIENCE_S,
            "the other node",
        )
        tracker.kill()

        done = nodes[0].run("prefetch", "--all", file)

        assert (done.returncode, len(done.stdout.splitlines())) == (0, 2), done.stderr
        assert all(node.listed(file)[0]["verified"] for node in nodes)
        # The reason is logged once, although the daemon keeps reconnecting.
        assert [node.said().count("Connection refused") for node in nodes] == [1, 1]


def test_without_a_tracker_only_this_node_is_used_with_a_notice(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "file"
    file.write_bytes(b"content")
    with LocalDaemons(tmp_path) as local:
        node = local.start_daemon("a", f'[file_servers.fs]\npaths = ["{tmp_path}"]\n')
        done = node.run("prefetch", "--nodes", "2", file)

    assert done.returncode == 3
    assert b"the list of nodes may be incomplete: no connection to the tracker" in done.stderr
    assert b"0 of 2 nodes have all files" in done.stderr
