"""replicas and forget, with real daemons."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from swarmcache.engine.client.cache_client import ask
from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.engine.client.files.link_names import replace_link
from swarmcache.engine.commands.app import run
from swarmcache.engine.wire.local import FileListed, Ls
from testbed.box import wait_until
from tests.support.disk_helpers import needs_root
from tests.support.local_daemons import PATIENCE_S, LocalDaemons
from tests.support.users import OWN_NAME

pytestmark = pytest.mark.slow

NODES = "abc"
SIZE_BYTES = 50_000

Run = Callable[..., tuple[int, str, str]]
Forget = Callable[..., tuple[int, dict[str, Any], str]]


class Cluster:
    """Three nodes, and sources that they treat as files on a file server."""

    def __init__(self, local: LocalDaemons, directory: Path) -> None:
        self.sources = directory / "sources"
        settings = f'[file_servers.fs]\npaths = ["{self.sources}"]\n'
        self.tracker = local.start_tracker()
        self.nodes = {name: local.start_daemon(name, settings) for name in NODES}

    def put(self, name: str | bytes) -> Path:
        path = self.sources / os.fsdecode(name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(os.urandom(SIZE_BYTES))
        return path

    def get(self, nodes: str, *files: Path) -> None:
        for name in nodes:
            with self.client(name) as client:
                client.connections.claims = False  # or this process would keep the copies
                assert all(each.cached for each in client.get_all(map(os.fsencode, files)))
        for node in self.nodes.values():
            node.wait_until_idle()

    def client(self, name: str) -> BaseClient:
        return BaseClient(os.fsencode(self.nodes[name].socket))

    def id_of(self, name: str) -> str:
        node_id: str = self.nodes[name].status()["node"]["address"]
        return node_id

    def holders(self, file: Path) -> str:
        """The names of the nodes that have the file."""
        found = ""
        for name in self.nodes:
            with self.client(name) as client:
                answers = list(ask(client.connections, Ls([os.fsencode(file)])))
            found += name if isinstance(answers[0], FileListed) else ""
        return found


@pytest.fixture
def run_on_a(cluster: Cluster, capfd: pytest.CaptureFixture[str]) -> Run:
    """Run a command in this process against the first node. Gives exit code, stdout and stderr."""

    def run_it(command: str, *arguments: str | Path | bytes) -> tuple[int, str, str]:
        options = ["--socket", str(cluster.nodes["a"].socket), "--config", "/dev/null"]
        capfd.readouterr()
        code = run([command, *options, *map(os.fsdecode, arguments)])
        out, err = capfd.readouterr()
        return code, out, err

    return run_it


@pytest.fixture
def forget(run_on_a: Run) -> Forget:
    """Run ``forget --json``. Gives the exit code, the results by node address, and stderr."""

    def forget_it(*arguments: str | Path) -> tuple[int, dict[str, Any], str]:
        code, out, err = run_on_a("forget", "--json", *arguments)
        return code, {each.pop("node"): each for each in json.loads(out)}, err

    return forget_it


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


def test_every_file_is_listed_once_with_its_nodes_its_users_and_its_path(
    cluster: Cluster, run_on_a: Run
) -> None:
    def replicas(path: Path) -> list[dict[str, Any]]:
        code, out, err = run_on_a("replicas", "--json", path)
        assert (code, err) == (0, "")
        files: list[dict[str, Any]] = json.loads(out)
        return files

    here, there = cluster.put(b"list/here \xff"), cluster.put("list/there")
    cluster.get("ab", here)
    cluster.get("bc", there)

    first, second = replicas(cluster.sources / "list")
    assert first["path_base64"]
    assert first["nodes"] == sorted(map(cluster.id_of, "ab"))
    assert (second["path"], second["nodes"]) == (str(there), sorted(map(cluster.id_of, "bc")))
    assert (second["size_bytes"], second["idle_s"] < 60) == (SIZE_BYTES, True)
    _, table, _ = run_on_a("replicas", cluster.sources / "list")
    assert re.search(rf"48\.8 KiB +2 +\d+s +{OWN_NAME}: \w+.* /\S+/list/here \\xff\n", table)
    assert re.search(rf"48\.8 KiB +2 +\d+s +{OWN_NAME}: \w+.* {there}\n", table)
    assert [each["node"] for each in second["holders"]] == second["nodes"]
    assert replicas(cluster.sources / "lis") == []


def test_forget_removes_a_dataset_from_all_nodes_and_nothing_else(
    cluster: Cluster, forget: Forget
) -> None:
    files = [cluster.put(f"set/{name}") for name in ("x", "sub/y", "rewritten", "removed")]
    beside = cluster.put("set-2/z")
    cluster.get("abc", beside)
    with cluster.client("a") as client:
        before = client.status()["cluster"]["statistics"]["replicas"]
    cluster.get("bc", *files)
    cluster.put("set/rewritten")
    files[3].unlink()

    code, nodes, stderr = forget(cluster.sources / "set")
    assert code == 1, "all of it was used within cache.min_age"
    assert "was kept: it is young: used within cache.min_age (--unused-for 0" in stderr
    assert nodes[cluster.id_of("b")] == {"dropped": 0, "dropped_bytes": 0, "kept": 4}
    assert cluster.holders(files[0]) == "bc"

    code, nodes, stderr = forget("--unused-for", "0", cluster.sources / "set")
    assert (code, stderr) == (0, "")
    gone = {"dropped": 4, "dropped_bytes": 4 * SIZE_BYTES, "kept": 0}
    none = {"dropped": 0, "dropped_bytes": 0, "kept": 0}
    assert nodes == {cluster.id_of("a"): none, **{cluster.id_of(name): gone for name in "bc"}}
    assert [cluster.holders(file) for file in files] == [""] * 4
    assert cluster.holders(beside) == "abc"
    with cluster.client("a") as client:
        wait_until(  # the tracker is notified too
            lambda: client.status()["cluster"]["statistics"]["replicas"] == before,
            PATIENCE_S,
            "no more replicas at the tracker than before",
        )


def test_pinned_and_open_files_are_kept_and_reported(cluster: Cluster, forget: Forget) -> None:
    pinned, opened, held, idle = (cluster.put(f"kept/{n}") for n in ("pin", "open", "hold", "idle"))
    cluster.get("ab", pinned, opened, held, idle)
    b = cluster.nodes["b"]
    b.run("pin", pinned)
    (copy,) = b.get(opened)
    with (
        open(copy, "rb"),
        cluster.client("b") as client,
        client.hold(os.fsencode(held)),
    ):
        code, nodes, stderr = forget("--unused-for", "0s", cluster.sources / "kept")

    assert code == 1
    assert nodes[cluster.id_of("b")] == {
        "dropped": 1,
        "dropped_bytes": SIZE_BYTES,
        "kept": 3,
    }
    holds = r"it is held by (session|job) \S+"
    for file, why in ((pinned, "it is pinned .*"), (opened, "it is in use"), (held, holds)):
        assert re.search(f"{cluster.id_of('b')}: '{file}' was kept: {why}\n", stderr)
    assert [cluster.holders(each) for each in (pinned, opened, held, idle)] == ["b", "b", "b", ""]


def test_only_the_named_nodes_are_asked(cluster: Cluster, forget: Forget, run_on_a: Run) -> None:
    file = cluster.put("named/file")
    cluster.get("abc", file)
    b, c = (f"--node={cluster.id_of(name)}" for name in "bc")

    (listed,) = json.loads(run_on_a("replicas", "--json", b, c, file)[1])
    assert listed["nodes"] == sorted(map(cluster.id_of, "bc"))
    assert run_on_a("forget", "--unused-for=0", b, "--node=typo", file)[0] == 2
    assert cluster.holders(file) == "abc"
    assert forget("--unused-for=0", b, file)[1].keys() == {cluster.id_of("b")}
    assert cluster.holders(file) == "ac"


def test_megabytes_of_long_paths_arrive_from_another_node(cluster: Cluster, run_on_a: Run) -> None:
    top = cluster.sources / "long"
    files = [cluster.put("/".join(["long", *["d" * 250] * 14, str(n)])) for n in range(800)]
    cluster.nodes["b"].get(top)

    code, out, err = run_on_a("replicas", "--json", top)

    assert (code, err) == (0, "")
    assert {each["path"] for each in json.loads(out)} == set(map(str, files))


def test_unused_for_selects_only_idle_files(cluster: Cluster, forget: Forget) -> None:
    file = cluster.put("recent/file")
    cluster.get("a", file)

    code, nodes, stderr = forget("--unused-for", "1d")

    assert (code, stderr) == (0, "")
    assert {each["dropped"] for each in nodes.values()} == {0}
    assert cluster.holders(file) == "a"


@needs_root
def test_a_user_can_neither_list_nor_drop_what_others_have(cluster: Cluster) -> None:
    file = cluster.put("others/file")
    cluster.get("ab", file)

    done = cluster.nodes["a"].run("forget", "--unused-for", "0", cluster.sources, uid=1001)

    assert (done.returncode, done.stdout, done.stderr) == (0, b"", b"")
    assert cluster.nodes["a"].run("replicas", uid=1001).stdout == b""
    assert cluster.holders(file) == "ab"


def test_an_unreachable_node_is_reported_and_the_others_are_queried(
    cluster: Cluster, forget: Forget
) -> None:
    file = cluster.put("silent/file")
    cluster.get("abc", file)
    silent = cluster.nodes["c"]
    silent_id = cluster.id_of("c")
    silent.process.send_signal(signal.SIGSTOP)
    try:
        code, nodes, stderr = forget("--unused-for", "0", file)
    finally:
        silent.process.send_signal(signal.SIGCONT)

    assert code == 1
    assert f"cannot query {silent_id}: {silent_id} does not answer" in stderr
    assert nodes[cluster.id_of("b")]["dropped"] == nodes[cluster.id_of("a")]["dropped"] == 1


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ([], "expected a PATH or --unused-for"),
        (["--unused-for", "soon"], "expected a duration"),
        ([""], "is empty"),
        (["--user", ""], "is no user's name"),
        (["--node", ""], "no node is called ''"),
        (["--node", "127"], "no node is called '127'"),
        (["/x"] * 9, "expected at most 8"),
    ],
)
def test_a_usage_error_of_forget_sends_no_request(
    run_on_a: Run, arguments: list[str], message: str
) -> None:
    code, out, err = run_on_a("forget", *arguments)

    assert (code, out) == (2, "")
    assert message in " ".join(err.split())


def test_without_a_tracker_only_this_node_is_queried_with_a_notice(tmp_path: Path) -> None:
    with LocalDaemons(tmp_path) as local:
        node = local.start_daemon("alone")
        done = node.run("replicas")

    assert (done.returncode, done.stdout) == (1, b"")
    assert b"only this node can be queried: no connection to the tracker" in done.stderr


def test_forget_leaves_no_links_to_originals(cluster: Cluster, run_on_a: Run) -> None:
    file = cluster.put("links/file")
    (copy,) = cluster.nodes["a"].get(file)
    link = Path(os.fsdecode(copy)).parent / "below/outdated"
    link.parent.mkdir()
    replace_link(bytes(link), bytes(file.parent / "below/outdated"))
    cluster.nodes["a"].wait_until_idle()

    assert run_on_a("forget", "--unused-for=0", str(file.parent))[0] == 0

    wait_until(lambda: not link.parents[1].exists(), PATIENCE_S, "the sweep")
