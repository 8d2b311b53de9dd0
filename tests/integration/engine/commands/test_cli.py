"""The command line end to end, with real processes, output and exit codes."""

from __future__ import annotations

import io
import json
import os
import pty
import re
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

import msgspec
import pytest
import typer.main
from rich.console import Console

import swarmcache
from swarmcache.cli import put_pythonpath_last
from swarmcache.engine.client.answers import Progress
from swarmcache.engine.commands.app import COMMANDS, GROUPS, build_app
from swarmcache.engine.terminal.progress import TransferDisplay
from swarmcache.engine.terminal.tally import GetTally
from swarmcache.engine.wire.directories import Done
from swarmcache.engine.wire.local import Answer as DaemonAnswer
from swarmcache.engine.wire.local import NodeStatus, Original
from swarmcache.engine.wire.local import Progress as DaemonProgress
from tests.support.scripted_daemon import Asked, ScriptedDaemon, caching_in

PACKAGE_PARENT = Path(swarmcache.__file__).parent.parent
COMMAND = [
    sys.executable,
    "-c",
    f"import sys; sys.path.insert(0, {str(PACKAGE_PARENT)!r})\n"
    "from swarmcache.cli import run; run()",
]


@pytest.fixture
def run_dir(tmp_path: Path) -> Path:
    directory = tmp_path / "run"
    directory.mkdir(mode=0o700)
    return directory


@pytest.fixture
def daemon(
    run_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[ScriptedDaemon]:
    with ScriptedDaemon(run_dir, caching_in(tmp_path / "cache")) as daemon:
        monkeypatch.setenv("SWARMCACHE_SOCKET", str(daemon.path))
        yield daemon


@pytest.fixture
def source(tmp_path: Path) -> Path:
    file = tmp_path / "source"
    file.write_bytes(b"content of the source")
    return file


def run(
    *arguments: str | bytes | Path, cwd: Path | None = None, env: dict[str, str] | None = None
) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(
        [*COMMAND, *arguments], capture_output=True, cwd=cwd, env=env, timeout=60, check=False
    )


def copies(tmp_path: Path, *paths: Path | bytes, end: bytes = b"\n") -> bytes:
    """Return the expected output if all these sources are cached."""
    return b"".join(bytes(tmp_path / "cache/user") + bytes(path) + end for path in paths)


# --- get: output ----------------------------------------------------------------------------------


def test_get_prints_the_path_of_the_copy_and_nothing_else(
    daemon: ScriptedDaemon, source: Path, tmp_path: Path
) -> None:
    done = run("get", source)

    assert (done.returncode, done.stdout, done.stderr) == (0, copies(tmp_path, source), b"")


def test_get_prints_one_path_per_file_in_order(
    daemon: ScriptedDaemon, source: Path, tmp_path: Path
) -> None:
    (tmp_path / "other").touch()

    done = run("get", source, tmp_path / "other", source)

    assert done.stdout == copies(tmp_path, source, tmp_path / "other", source)


def test_get_of_a_directory_prints_the_directory_of_its_copies(
    daemon: ScriptedDaemon, tmp_path: Path
) -> None:
    for name in ("tree", "copy"):
        (tmp_path / name).mkdir()
    daemon.session = lambda _: [Done(bytes(tmp_path / "copy"), 0, 0, [])]

    done = run("get", tmp_path / "tree")

    assert (done.returncode, done.stdout) == (0, bytes(tmp_path / "copy") + b"\n")


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", [b"not-\xff-utf8", b"with space", b"new\nline", b"-dash", b"x" * 255, b"--"]
)
@pytest.mark.parametrize("environment", [{}, {"LANG": "C", "LC_ALL": "C"}])
def test_get_takes_any_name_and_needs_no_environment(
    daemon: ScriptedDaemon, tmp_path: Path, name: bytes, environment: dict[str, str]
) -> None:
    path = bytes(tmp_path) + b"/" + name
    Path(os.fsdecode(path)).write_text("1")

    plain = run(
        "get", "--", name, cwd=tmp_path, env={**environment, "SWARMCACHE_SOCKET": str(daemon.path)}
    )
    with_nul = run(
        "get", "-0", f"--socket={daemon.path}", "--", name, cwd=tmp_path, env=environment
    )

    assert (plain.returncode, plain.stdout) == (0, copies(tmp_path, path))
    assert (with_nul.returncode, with_nul.stdout) == (0, copies(tmp_path, path, end=b"\0"))


@pytest.mark.parametrize("options", [[], ["--no-progress"]])
def test_the_jobs_pythonpath_does_not_shadow_our_modules(
    daemon: ScriptedDaemon, source: Path, tmp_path: Path, options: list[str]
) -> None:
    """Environment modules point PYTHONPATH at the packages of another Python."""
    for name in ("array", "pydantic", "selectors", "socket", "struct", "typer", "typing"):
        (tmp_path / f"{name}.py").write_text("raise ImportError('for another Python')")

    done = run("get", *options, source, env={**os.environ, "PYTHONPATH": f":{tmp_path}/"})

    assert (done.returncode, done.stderr) == (0, b"")


def test_our_own_pythonpath_entry_keeps_its_priority(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """After ``pip install --target``, the system's packages may be older than ours."""
    ours = str(PACKAGE_PARENT)
    monkeypatch.setenv("PYTHONPATH", f"{ours}:/job")
    monkeypatch.setattr(sys, "path", ["/bin", ours, "/job", "/system"])

    put_pythonpath_last()

    assert sys.path == ["/bin", ours, "/system", "/job"]


def test_get_without_a_daemon_prints_the_original_and_why(source: Path, run_dir: Path) -> None:
    done = run("get", source, env={"SWARMCACHE_SOCKET": str(run_dir / "daemon.sock")})

    assert (done.returncode, done.stdout) == (0, bytes(source) + b"\n")
    assert done.stderr.startswith(f"swarmcache: '{source}': no daemon answers".encode())
    assert done.stderr.endswith(b"using the original path\n")


def test_get_of_files_that_cannot_be_read_prints_the_others_and_exits_1(
    daemon: ScriptedDaemon, source: Path, tmp_path: Path
) -> None:
    os.mkfifo(tmp_path / "fifo")

    done = run("get", tmp_path / "nothing", source, tmp_path / "fifo", "/dev/null", "")

    assert (done.returncode, done.stdout) == (1, copies(tmp_path, source))
    lines = done.stderr.decode().splitlines()
    assert lines[0] == f"swarmcache: '{tmp_path}/nothing': No such file or directory"
    assert lines[1] == f"swarmcache: '{tmp_path}/fifo': is neither a file nor a directory"
    assert lines[2] == "swarmcache: '/dev/null': is neither a file nor a directory"
    assert lines[3] == "swarmcache: '': No such file or directory"


@pytest.mark.parametrize(("options", "code"), [(["--strict"], 3), ([], 0)])
def test_get_exits_3_only_when_strict(
    source: Path, run_dir: Path, options: list[str], code: int
) -> None:
    done = run("get", *options, f"--socket={run_dir}/daemon.sock", source)

    assert (done.returncode, done.stdout) == (code, bytes(source) + b"\n")


def test_get_strict_exits_0_when_all_are_cached(daemon: ScriptedDaemon, source: Path) -> None:
    assert run("get", "--strict", source).returncode == 0


def test_get_passes_the_timeout_on(run_dir: Path, source: Path) -> None:
    with ScriptedDaemon(run_dir, lambda _: [Original("not in time")]) as daemon:
        began_s = time.monotonic()
        done = run("get", "--timeout", "77", "--socket", daemon.path, source)
        took_s = time.monotonic() - began_s

    assert (done.returncode, done.stdout) == (0, bytes(source) + b"\n")
    assert 77 - took_s <= daemon.asked[0].request.wait_s <= 77


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments",
    [
        ["get"],
        ["get", "--"],
        ["get", "--nonsense", "x"],
        ["get", "--timeout", "-1", "x"],
        ["nonsense"],
        [],
    ],
)
def test_wrong_usage_exits_2_and_prints_nothing(arguments: list[str]) -> None:
    done = run(*arguments)

    assert done.returncode == 2
    if arguments:
        assert done.stdout == b""


# --- get: behaviour -------------------------------------------------------------------------------


def test_get_leaves_stdin_alone(daemon: ScriptedDaemon, source: Path, tmp_path: Path) -> None:
    """As in: while read f; do swarmcache get "$f"; done < list"""
    (tmp_path / "list").write_text(f"{source}\n{source}\n")
    script = 'while read f; do "$@" get "$f"; done < list'

    done = subprocess.run(
        ["sh", "-c", script, "sh", *COMMAND], capture_output=True, cwd=tmp_path, check=True
    )

    assert done.stdout == copies(tmp_path, source, source)


def test_get_does_not_wait_for_the_whole_list_to_print_the_first_path(
    run_dir: Path, source: Path, tmp_path: Path
) -> None:
    first_was_read = threading.Event()

    def answer(asked: Asked) -> Iterable[DaemonAnswer | bytes]:
        if asked.path == bytes(source):
            return [Original("the first one")]
        assert first_was_read.wait(timeout=20)
        return [Original("the second one")]

    (tmp_path / "other").touch()
    with (
        ScriptedDaemon(run_dir, answer) as daemon,
        subprocess.Popen(
            [*COMMAND, "get", source, tmp_path / "other"],
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            env={"SWARMCACHE_SOCKET": str(daemon.path)},
        ) as process,
    ):
        assert process.stdout is not None
        assert process.stdout.readline() == bytes(source) + b"\n"
        first_was_read.set()
        assert process.stdout.read() == bytes(tmp_path / "other") + b"\n"


def test_get_survives_closed_standard_streams(daemon: ScriptedDaemon, source: Path) -> None:
    script = '"$@" get "$FILE" <&- 2>&-'
    environment = {"FILE": str(source), "SWARMCACHE_SOCKET": str(daemon.path)}

    done = subprocess.run(
        ["sh", "-c", script, "sh", *COMMAND], stdout=subprocess.PIPE, env=environment, check=True
    )
    without_stdout = subprocess.run(
        ["sh", "-c", '"$@" get "$FILE" >&-', "sh", *COMMAND],
        stderr=subprocess.PIPE,
        env=environment,
        check=False,
    )

    assert done.stdout.endswith(bytes(source) + b"\n")
    assert without_stdout.returncode == 1
    assert b"cannot write the paths: stdout is closed" in without_stdout.stderr


def test_a_broken_stderr_does_not_lose_the_path(tmp_path: Path, source: Path) -> None:
    environment = {"SWARMCACHE_SOCKET": str(tmp_path / "no daemon")}
    with open("/dev/full", "wb") as full:
        done = subprocess.run(
            [*COMMAND, "get", source],
            stdout=subprocess.PIPE,
            stderr=full,
            env=environment,
            check=False,
        )

    assert (done.stdout, done.returncode) == (bytes(source) + b"\n", 0)


def test_get_says_when_its_output_cannot_be_written(daemon: ScriptedDaemon, source: Path) -> None:
    with open("/dev/full", "wb") as full:
        done = subprocess.run(
            [*COMMAND, "get", source], stdout=full, stderr=subprocess.PIPE, check=False
        )

    assert done.returncode == 1
    assert done.stderr == b"swarmcache: cannot write the paths: No space left on device\n"


@pytest.mark.parametrize(
    ("cached", "options"),
    [
        (False, ""),
        (True, "--strict --timeout 5 -0 --no-progress --max-stale=1h30m --writable *.db"),
        (True, "--config config.toml"),
        (True, "--config typed.toml --timeout 30s"),
    ],
)
def test_a_get_imports_no_slow_module(
    run_dir: Path, source: Path, tmp_path: Path, cached: bool, options: str
) -> None:
    answer_cached = caching_in(tmp_path / "cache")

    def answer(asked: Asked) -> Iterable[DaemonAnswer | bytes]:
        yield DaemonProgress(21 << 20, 8 << 20, 4 << 20, 0, peers=3, waiting_for="a slot")
        yield from answer_cached(asked)

    with ScriptedDaemon(run_dir, answer) as daemon:
        env = {"SWARMCACHE_SOCKET": str(daemon.path)}
        if cached:
            run("get", source, env=env)
        if "--config" in options:
            env = {"WHERE": env["SWARMCACHE_SOCKET"]}
            (tmp_path / "config.toml").write_text(f'[daemon]\nsocket = "{daemon.path}"\n')
            (tmp_path / "typed.toml").write_text('[daemon]\r\nsocket = "$WHERE"', "utf-16")
        imports = subprocess.run(
            [sys.executable, "-X", "importtime", *COMMAND[1:], "get", *options.split(), source],
            cwd=tmp_path,
            capture_output=True,
            text=True,
            check=True,
            env=env,
        ).stderr

    modules = {line.rpartition("|")[2].strip() for line in imports.splitlines()}
    assert "not cached" not in imports
    assert "swarmcache.engine.client.route" in modules
    assert not {f"swarmcache.engine.client.{it}" for it in ("by_mount", "parallel_parts")} & modules
    heavy = {"typer", "rich", "msgspec", "asyncio", "socket", "logging", "argparse", "dataclasses"}
    assert heavy & modules == set()


# --- get: on a terminal --------------------------------------------------------------------------


def run_on_terminal(*arguments: str | Path, env: dict[str, str]) -> tuple[bytes, bytes]:
    """Return the output on stdout and on a terminal attached to stderr."""
    ours, theirs = pty.openpty()
    with subprocess.Popen(
        [*COMMAND, *arguments], stdout=subprocess.PIPE, stderr=theirs, env=env
    ) as process:
        os.close(theirs)
        assert process.stdout is not None
        printed, shown = process.stdout.read(), b""
        while select.select([ours], [], [], 10)[0]:
            try:
                shown += os.read(ours, 65536)
            except OSError:  # EIO: the other end is closed
                break
        assert process.wait() == 0
    os.close(ours)
    return printed, shown


@pytest.mark.slow
@pytest.mark.parametrize("command", ["get", "ls", "locate"])
def test_an_interrupted_command_dies_of_sigint_and_aborts_the_calling_script(
    run_dir: Path, source: Path, command: str
) -> None:
    # The test runner may have SIGINT ignored.
    program = f"import signal; signal.signal(2, signal.default_int_handler)\n{COMMAND[2]}"
    asked = threading.Event()

    def hang(_: Asked) -> Iterable[DaemonAnswer]:
        asked.set()
        return []

    with ScriptedDaemon(run_dir, hang) as daemon:
        process = subprocess.Popen(
            [sys.executable, "-c", program, command, f"--socket={daemon.path}", source]
        )
        assert asked.wait(60)
        process.send_signal(signal.SIGINT)
        assert process.wait(60) == -signal.SIGINT


@pytest.mark.slow
@pytest.mark.parametrize("options", [[], ["--no-progress"]])
def test_progress_is_shown_on_a_terminal_unless_disabled(
    run_dir: Path, source: Path, tmp_path: Path, options: list[str]
) -> None:
    def answer(asked: Asked) -> Iterable[DaemonAnswer | bytes]:
        yield DaemonProgress(21 << 20, 8 << 20, 4 << 20, 0, peers=3, waiting_for="a slot")
        yield from caching_in(tmp_path / "cache")(asked)

    with ScriptedDaemon(run_dir, answer) as daemon:
        printed, shown = run_on_terminal(
            "get",
            *options,
            source,
            env={"SWARMCACHE_SOCKET": str(daemon.path), "TERM": "xterm", "COLUMNS": "100"},
        )

    assert printed == copies(tmp_path, source)
    wanted = b"8.0 MiB from 3 peers, 4.0 MiB from the file server, waiting for a slot"
    assert (wanted in shown) == (not options)
    assert (b"12.0/21.0 MiB" in shown) == (not options)


# Unbuffered, Python passes even empty writes to the terminal. The failure is then immediate,
# instead of occurring only while the bar is being drawn.
ON_TERMINAL = {"TERM": "xterm", "PYTHONUNBUFFERED": "1"}


@pytest.mark.slow
def test_a_closed_terminal_does_not_lose_the_path(
    run_dir: Path, source: Path, tmp_path: Path
) -> None:
    """As after ``swarmcache get FILE >paths & disown; exit``."""
    ours, theirs = pty.openpty()

    def answer(asked: Asked) -> Iterable[DaemonAnswer | bytes]:
        yield DaemonProgress(21 << 20, 8 << 20, 4 << 20, 0, peers=3)
        os.read(ours, 1)  # the bar has appeared
        os.close(ours)
        yield from caching_in(tmp_path / "cache")(asked)

    with ScriptedDaemon(run_dir, answer) as daemon:
        done = subprocess.run(
            [*COMMAND, "get", source],
            stdout=subprocess.PIPE,
            stderr=theirs,
            env={"SWARMCACHE_SOCKET": str(daemon.path), **ON_TERMINAL},
            check=False,
        )
    os.close(theirs)

    assert (done.returncode, done.stdout) == (0, copies(tmp_path, source))


@pytest.mark.slow
def test_the_bar_ends_quietly_with_its_terminal() -> None:
    ours, theirs = pty.openpty()
    script = f"""
import sys
sys.path.insert(0, {str(PACKAGE_PARENT)!r})
from swarmcache.engine.terminal.progress import TransferDisplay
display = TransferDisplay()
display.show("file", 1, 2)
sys.stdin.read()
for _ in range(2):
    display.show("file", 1, 2)
    display.clear()
print("done")
"""
    with subprocess.Popen(
        [sys.executable, "-c", script],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=theirs,
        env=ON_TERMINAL,
    ) as process:
        os.close(theirs)
        os.read(ours, 1)  # the bar has appeared
        os.close(ours)
        printed, _ = process.communicate()

    assert (process.returncode, printed) == (0, b"done\n")


@pytest.mark.slow
@pytest.mark.timeout(60)  # quadratic updates would take many minutes
def test_a_bar_sums_the_latest_progress_of_many_files_in_linear_time() -> None:
    file_count = 20_000
    shown = Console(file=io.StringIO(), force_terminal=True, width=120)
    display, tally = TransferDisplay(shown), GetTally()
    for from_peers_bytes in (1, 3):
        for index in range(file_count):
            figures = dict.fromkeys(Progress.__slots__, 1) | {"from_peers_bytes": from_peers_bytes}
            display.show(*tally.add(Progress(index, b"f", figures | {"size_bytes": 10})))
    display.clear()

    assert isinstance(shown.file, io.StringIO)
    assert "58.6 KiB from 1 peers, 19.5 KiB from the file server" in shown.file.getvalue()
    assert "97.7/195.3 KiB" in shown.file.getvalue()


# --- the other commands --------------------------------------------------------------------------

STATUS = NodeStatus(
    node={
        "address": "127.0.0.1:7381",
        "tracker_connected": True,
        "peers": [
            {"node": "127.0.0.1:7391", "connected": True, "distrusted": False},
            {"node": "127.0.0.1:7401", "connected": False, "distrusted": True},
        ],
        "downloads": [
            {
                "version_id": "ab" * 32,
                "path": "/nfs/[data]/train.hdf",
                "size_bytes": 4 << 30,
                "done_bytes": 3 << 30,
                "from_peers_bytes": 2 << 30,
                "from_file_server_bytes": 1 << 30,
                "waiting_for": "chunks",
            }
        ],
        "disk": {
            "capacity_bytes": 100 << 30,
            "free_bytes": 50 << 30,
            "used_bytes": 5 << 30,
            "file_count": 7,
        },
    },
    cluster={
        "nodes": [
            {
                "node": "127.0.0.1:7381",
                "name": "n1",
                "connected_s": 3723.5,
                "capacity_bytes": 100 << 30,
                "free_bytes": 50 << 30,
                "used_bytes": 5 << 30,
                "file_count": 7,
                "replicas": 7,
                "leases": 1,
            }
        ],
        "file_servers": [
            {
                "name": "nfs01:/export",
                "slots_max": 8,
                "slots_used": 1,
                "waiting": 2,
                "read_bytes": 1 << 30,
                "leases": [
                    {
                        "lease_id": 1,
                        "node": "127.0.0.1:7381",
                        "version_id": "ab" * 32,
                        "first": 0,
                        "count": 8,
                        "remaining_s": 2.5,
                    }
                ],
            }
        ],
        "swarms": [
            {
                "version_id": "ab" * 32,
                "size_bytes": 4 << 30,
                "chunk_count": 512,
                "members": 3,
                "complete": 1,
                "unread_chunks": 100,
                "leased_chunks": 8,
                "waiting": 1,
            },
            {"version_id": "cd" * 32},
        ],
        "corrupt": [{"node": "127.0.0.1:7401", "reports": 2}],
    },
)


@pytest.mark.slow
def test_status_shows_nodes_torrents_slots_and_distrusted_peers(run_dir: Path) -> None:
    with ScriptedDaemon(run_dir, lambda _: [STATUS]) as daemon:
        done = run("status", "--socket", daemon.path, env={"COLUMNS": "200"})

    text = done.stdout.decode()
    assert done.returncode == 0
    for expected in (
        "This node: 127.0.0.1:7381, tracker connected, 1 peer connected\n",
        "7 files, 5.0 GiB; disk: 50.0 GiB free of 100.0 GiB",
        "Temporarily avoided after sending corrupt chunks: 127.0.0.1:7401",
        "/nfs/[data]/train.hdf",
        "nfs01:/export",
        "1/8",
        "/nfs/[data]/train.hdf    4.0 GiB   78%         1/3",
        "1:02:03",
        "cdcdcdcdcdcd",
    ):
        assert expected in text


@pytest.mark.slow
def test_status_counts_no_peers_on_an_idle_node(run_dir: Path) -> None:
    idle = msgspec.structs.replace(STATUS, node=STATUS.node | {"peers": []})
    with ScriptedDaemon(run_dir, lambda _: [idle]) as daemon:
        done = run("status", "--socket", daemon.path)

    assert b"tracker connected\n" in done.stdout


@pytest.mark.slow
def test_status_as_json_is_one_object(run_dir: Path) -> None:
    with ScriptedDaemon(run_dir, lambda _: [STATUS]) as daemon:
        done = run("status", "--json", "--socket", daemon.path)

    assert json.loads(done.stdout) == {
        "node": STATUS.node,
        "cluster": STATUS.cluster,
        "reason": "",
        "members": None,
    }


@pytest.mark.slow
def test_status_shows_each_disk_if_there_are_several_or_one_is_lost(run_dir: Path) -> None:
    directories = [
        {"path": "/disk1/cache", "disk": {"file_count": 3, "used_bytes": 1 << 30}, "lost": ""},
        {"path": "/disk2/cache", "disk": {}, "lost": "Input/output error"},
    ]
    answer = NodeStatus({**STATUS.node, "directories": directories}, None)
    with ScriptedDaemon(run_dir, lambda _: [answer]) as daemon:
        text = run("status", "--socket", daemon.path, env={"COLUMNS": "200"}).stdout.decode()

    assert "/disk1/cache: 3 files, 1.0 GiB" in text
    assert "lost: /disk2/cache: Input/output error" in text


STATISTICS = {
    "period_s": 7384.0,
    **{"requests": 110, "hits": 70, "from_peers_chunks": 51, "from_peers_bytes": 3 << 30},
    **{"nodes": 2, "files": 40, "replicas": 60},
    **{"replicas_per_file_mean": 1.5, "replicas_per_file_max": 2},
    "file_servers": [
        {
            **{"name": "nfs01:/export", "reads": 12, "read_bytes": 1 << 30, "writes": 3},
            **{"ran_out": 1, "failed": 4, "waits": 5, "wait_s": 6.5, "wait_max_s": 2.25},
            **{"wait_mean_s": 1.3, "waiting": 6, "waiting_longest_s": 0.5},
        }
    ],
}


@pytest.mark.slow
def test_statistics_of_the_tracker_as_tables_and_as_json(run_dir: Path) -> None:
    assert STATUS.cluster is not None
    answer = NodeStatus(STATUS.node, {**STATUS.cluster, "statistics": STATISTICS})
    with ScriptedDaemon(run_dir, lambda _: [answer]) as daemon:
        socket = ("--socket", daemon.path)
        shown = run("status", "--tracker", *socket, env={"COLUMNS": "200"})
        as_json = run("status", "--tracker", "--json", *socket)

    assert json.loads(as_json.stdout) == STATISTICS
    text = shown.stdout.decode()
    for expected in ("2:03:04", "110", "70", "3.0 GiB", "1.5", "nfs01:/export", "1.0 GiB", "2.25"):
        assert expected in text


@pytest.mark.slow
def test_statistics_without_a_tracker_are_an_error(run_dir: Path) -> None:
    answer = NodeStatus(STATUS.node, None, "no connection")
    with ScriptedDaemon(run_dir, lambda _: [answer]) as daemon:
        done = run("status", "--tracker", "--socket", daemon.path)

    assert (done.returncode, done.stdout) == (1, b"")
    assert done.stderr == b"swarmcache: cannot query the tracker: no connection\n"


@pytest.mark.slow
def test_status_without_a_tracker_says_why(run_dir: Path) -> None:
    answer = NodeStatus(STATUS.node, None, "the tracker does not answer")
    with ScriptedDaemon(run_dir, lambda _: [answer]) as daemon:
        done = run("status", "--socket", daemon.path)

    assert b"The cluster cannot be shown: the tracker does not answer" in done.stdout


@pytest.mark.slow
@pytest.mark.parametrize("command", ["status", "doctor"])
@pytest.mark.parametrize("options", [[], ["--json"]])
def test_a_report_that_cannot_be_written_is_an_error(
    run_dir: Path, command: str, options: list[str]
) -> None:
    with (
        ScriptedDaemon(run_dir, lambda _: [STATUS]) as daemon,
        open("/dev/full", "wb") as full,
    ):
        socket = daemon.path if command == "status" else run_dir / "none"
        words = [*COMMAND, command, *options, f"--socket={socket}", "--config=/dev/null"]
        done = subprocess.run(words, stdout=full, stderr=subprocess.PIPE, check=False)
        closed = subprocess.run(
            ["sh", "-c", '"$@" >&-', "sh", *words], stderr=subprocess.PIPE, check=False
        )

    assert done.returncode == closed.returncode == 1
    assert done.stderr == b"swarmcache: cannot write the result: No space left on device\n"
    assert closed.stderr == b"swarmcache: cannot write the result: stdout is closed\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments", [["--version"], ["install-cf", "--prefix=x"], ["submit", "--dry-run", "sbatch"]]
)
def test_a_line_that_cannot_be_written_is_an_error(tmp_path: Path, arguments: list[str]) -> None:
    words = ["sh", "-c", 'exec "$@" > "$0"', "/dev/full", *COMMAND, *arguments]
    done = subprocess.run(words, stderr=subprocess.PIPE, cwd=tmp_path, check=False)
    words[2] = 'exec "$@" >&-'
    closed = subprocess.run(words, stderr=subprocess.PIPE, cwd=tmp_path, check=False)

    assert done.returncode == closed.returncode == 1
    assert done.stderr.endswith(b"swarmcache: cannot write the result: No space left on device\n")
    assert closed.stderr.endswith(b"swarmcache: cannot write the result: stdout is closed\n")
    assert b"Traceback" not in done.stderr


@pytest.mark.slow
def test_status_without_a_daemon_exits_1(run_dir: Path) -> None:
    done = run("status", "--socket", run_dir / "daemon.sock")

    assert (done.returncode, done.stdout) == (1, b"")
    assert done.stderr.startswith(b"swarmcache: no daemon answers")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["daemon", "--listen", "10.0.0.1:7381"], "--listen"),
        (["daemon", "--listen", "nonsense"], "--listen"),
        (["daemon", "--config", "/nowhere/config.toml"], "/nowhere/config.toml"),
        (["tracker", "--listen", "127.0.0.1:99999"], "--listen"),
    ],
)
def test_wrong_settings_are_one_line_on_stderr_and_exit_2(
    arguments: list[str], message: str
) -> None:
    done = run(*arguments)

    assert (done.returncode, done.stdout) == (2, b"")
    assert done.stderr.startswith(b"swarmcache: ")
    assert len(done.stderr.splitlines()) == 1
    assert message in done.stderr.decode()


@pytest.mark.slow
@pytest.mark.parametrize("server", ["daemon", "tracker"])
def test_an_address_in_use_is_one_line_on_stderr(tmp_path: Path, server: str) -> None:
    places = {
        "daemon": ["--cache-dir", str(tmp_path / "cache"), "--socket", str(tmp_path / "d.sock")],
        "tracker": ["--state-dir", str(tmp_path / "state")],
    }
    with socket.create_server(("127.0.0.1", 0)) as other:
        listen = f"127.0.0.1:{other.getsockname()[1]}"
        done = run(server, "--config", "/dev/null", "--listen", listen, *places[server])

    assert done.returncode == 1
    assert b"already in use" in done.stderr
    assert b"Traceback" not in done.stderr


@pytest.mark.slow
def test_every_command_has_help() -> None:
    for command in ("get", "status", "daemon", "tracker", "demo"):
        done = run(command, "--help")

        assert (done.returncode, done.stderr) == (0, b"")
        assert done.stdout.startswith(f"Usage: swarmcache {command}".encode())


@pytest.mark.parametrize(
    "usage",
    [
        "get [OPTIONS] FILE...",
        "ls [OPTIONS] [PATH...]",
        "env [OPTIONS] DIR",
        "cp [OPTIONS] SRC... DST",
        "run [OPTIONS] -- COMMAND...",
        "exec [OPTIONS] -- COMMAND...",
        "status [OPTIONS]",
    ],
)
def test_a_usage_line_has_the_plain_names_of_the_arguments(usage, capsys):
    name = usage.split()[0]

    with pytest.raises(SystemExit):
        build_app(name)([name, "--help"], prog_name="swarmcache")

    text = capsys.readouterr().out
    assert text.splitlines()[0] == f"Usage: swarmcache {usage}"
    assert "<list[str]>" not in text and "<str>" not in text


def test_the_help_lists_each_command_once_with_its_whole_summary(capsys):
    app = build_app()
    with pytest.raises(SystemExit):
        app(["--help"], prog_name="swarmcache")

    text, commands = capsys.readouterr().out, typer.main.get_command(app).commands
    listed = re.findall(r"^  ([a-z][a-z-]*)  ", text, re.MULTILINE)
    assert listed[:4] == ["run", "get", "env", "cp"]
    assert sorted(listed) == sorted(commands)
    assert all(f"\n{title}:\n" in text for title in GROUPS)
    for name, command in commands.items():
        assert f"{name} {command.help.splitlines()[0]}" in " ".join(text.split())


@pytest.mark.parametrize("name", ["run", "start"])
def test_the_help_of_a_job_command_lists_each_option_once_in_a_section(capsys, name):
    app = build_app(name)
    with pytest.raises(SystemExit):
        app([name, "--help"], prog_name="swarmcache")

    text, command = capsys.readouterr().out, typer.main.get_command(app).commands[name]
    options = [each.opts[0] for each in command.params if each.param_type_name == "option"]
    titles = re.findall(r"^(\S.*):$", text, re.MULTILINE)
    assert titles[1:] == ["The cache", "The nodes", "Other options"]
    assert sorted(re.findall(r"^  (--[a-z-]+) ", text, re.MULTILINE)) == sorted(options)
    assert "\n  --keep-cache " in text.partition("The cache:")[2].partition("The nodes:")[0]


def test_the_command_table_matches_the_modules():
    every = typer.main.get_command(build_app()).commands
    assert list(every) == [name for names in COMMANDS.values() for name in names]
    for names in COMMANDS.values():
        assert tuple(typer.main.get_command(build_app(names[0])).commands) == names
