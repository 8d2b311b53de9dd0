"""Timeouts and signals end every command and call while a mount hangs.

The mount is a stand-in; ``tests/cluster/nfs/test_nfs_client_hangs.py`` has real NFS.
"""

from __future__ import annotations

import asyncio
import io
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest

import swarmcache
from swarmcache import aio
from swarmcache.engine.client import names
from swarmcache.engine.client import request as requests
from swarmcache.engine.client import threads as calls
from swarmcache.engine.client.by_mount import MountPart, get_by_mount
from swarmcache.engine.client.request import Request
from swarmcache.engine.client.route import get_answers
from swarmcache.engine.commands.get.main import prepare_get
from swarmcache.tools.fsspec import SwarmcacheFileSystem
from swarmcache.writeback import copy
from testbed.box import wait_until
from tests.support import hung_paths
from tests.support.hung_paths import HungPaths
from tests.support.local_daemons import PACKAGE_PARENT, PATIENCE_S, LocalDaemons, LocalNode

pytestmark = pytest.mark.slow

BLAME = "the file server did not answer in time"


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalNode]:
    with LocalDaemons(tmp_path_factory.mktemp("node")) as local:
        local.start_tracker()
        yield local.start_daemon("node")


@pytest.fixture
def client(node: LocalNode) -> Iterator[swarmcache.Client]:
    with swarmcache.Client(node.socket) as client:
        yield client


@pytest.fixture
def mount(tmp_path: Path) -> Path:
    (tmp_path / "mount").mkdir()
    (tmp_path / "mount/file").write_text("remote")
    (tmp_path / "local").write_text("local")
    return tmp_path / "mount"


@pytest.fixture
def hung(mount: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[HungPaths]:
    for module in (calls, requests):
        monkeypatch.setattr(module, "GRACE_S", 0.0)
    monkeypatch.setattr(copy, "CLEANUP_S", calls.CLEANUP_S)
    hung = HungPaths(mount, monkeypatch.setattr)
    yield hung
    hung.answering.set()
    wait_until(lambda: not calls._cancelled, PATIENCE_S, "the abandoned calls to end")


def outcome_of(function) -> str:
    """The path and its reason, or the error."""
    try:
        result = function()
    except swarmcache.SwarmcacheError as error:
        return f"{type(error).__name__}: {error}"
    return f"{result}: {result.reason}"


# --- the API -------------------------------------------------------------------------------------

CALLS = {
    "get": (lambda client, path: client.get(path, 0), "{path}"),
    "stale": (lambda client, path: client.get(path, 0, max_stale_s=60), "{path}"),
    "list": (lambda client, path: client.get_many([path] * 1000, 0)[-1], "{path}"),
    "strict": (lambda client, path: client.get(path, 0, strict=True), "NotCached"),
    "hold": (lambda client, path: client.hold(path, 0).answer, "{path}"),
    "iter": (lambda client, path: next(client.iter_files([path], 1, 0, strict=True)), "NotCached"),
    "env": (lambda client, path: client.env(path, 0), "{path}"),
    "extract": (lambda client, path: client.extract(path, 0), "NotCached"),
    "cp to": (lambda client, path: client.cp(__file__, path, timeout_s=0), "CopyFailed"),
    "cp from": (lambda client, path: client.cp(path, "/dev/null", timeout_s=0), "CopyFailed"),
}


@pytest.mark.usefixtures("hung")
@pytest.mark.parametrize("name", CALLS)
def test_a_timeout_ends_a_call_and_blames_the_file_server(client, mount, name):
    function, start = CALLS[name]

    outcome = outcome_of(lambda: function(client, mount / "file"))

    assert outcome.startswith(start.format(path=mount / "file") + ": ")
    assert outcome.endswith(BLAME)


@pytest.mark.usefixtures("hung")
def test_a_timeout_ends_a_strict_read_through_fsspec(node, mount):
    files = SwarmcacheFileSystem(str(node.socket), timeout_s=0, strict=True)

    with pytest.raises(swarmcache.NotCached, match=BLAME):
        files.cat_file(str(mount / "file"))


FSSPEC_CALLS = {
    **{
        name: lambda files, path, name=name: getattr(files, name)(path)
        for name in (
            *("ls", "info", "exists", "isfile", "isdir", "find", "glob", "created", "modified"),
            *("mkdir", "makedirs", "rmdir", "rm", "rm_file", "touch", "cat_file"),
            *("lexists", "islink"),
        )
    },
    "mv": lambda files, path: files.mv(path, f"{path}2"),
    "append": lambda files, path: files.open(path, "ab"),
    "pattern": lambda files, path: files.cat(f"{path}*"),
    "cat of many": lambda files, path: files.cat([path, f"{path}2"]),
    "get of many": lambda files, path: files.get([path, path], [io.BytesIO(), io.BytesIO()]),
    "cp_file": lambda files, path: files.cp_file(path, f"{path}2"),
    "get_file": lambda files, path: files.get_file(path, io.BytesIO()),
    "put_file": lambda files, path: files.put_file(__file__, path),
}


def test_a_timeout_ends_every_call_of_fsspec(node, mount, hung, monkeypatch):
    """None may take the path for missing."""
    monkeypatch.setattr(calls, "HUNG_MAX", 100)
    files = SwarmcacheFileSystem(str(node.socket), timeout_s=0)

    with ThreadPoolExecutor(len(FSSPEC_CALLS)) as threads:
        running = {
            name: threads.submit(function, files, str(mount / "file"))
            for name, function in FSSPEC_CALLS.items()
        }
        wait(running.values(), PATIENCE_S)
        errors = {name: each.done() and type(each.exception()) for name, each in running.items()}
        hung.answering.set()

    assert errors == dict.fromkeys(FSSPEC_CALLS, calls.TimedOut)


def test_a_timeout_ends_the_use_of_files_that_fsspec_has_open(mount, hung, monkeypatch):
    files = SwarmcacheFileSystem(str(mount.parent / "no.sock"), timeout_s=PATIENCE_S)
    hung.answering.set()
    monkeypatch.setattr(calls, "GRACE_S", PATIENCE_S)
    original, upload = files.open(mount / "file"), files.open(mount / "new", "wb")
    assert (original.seek(-4, os.SEEK_END), original.read(), original.seek(0)) == (2, b"mote", 0)
    with pytest.raises(shutil.SameFileError):
        files.get_file(mount / "file", mount / "file")
    hung.answering.clear()
    monkeypatch.setattr(calls, "GRACE_S", -PATIENCE_S)
    monkeypatch.setattr(os, "pread", lambda *_: hung.wait())

    with original, pytest.raises(swarmcache.SwarmcacheError, match=BLAME):
        original.read(1)
    with pytest.raises(swarmcache.CopyFailed, match=BLAME):
        upload.close()


@pytest.mark.usefixtures("hung")
async def test_a_timeout_ends_a_coroutine_even_behind_calls_without_one(node, mount):
    path = mount / "file"

    async def hold() -> swarmcache.Answer:
        async with client.hold(path, 0) as answer:
            return answer

    async with aio.Client(node.socket) as client:
        endless = [asyncio.create_task(client.get(path)) for _ in range(aio.THREADS_MAX)]
        *answers, extract, cp = await asyncio.gather(
            *(client.get(path, 0), hold(), client.env(path, 0), client.extract(path, 0)),
            client.cp(__file__, path, timeout_s=0),
            return_exceptions=True,
        )
        for task in endless:
            task.cancel()
        await asyncio.wait(endless)

    assert [(answer, answer.reason) for answer in answers] == [(str(path), BLAME)] * 3
    assert [type(extract), type(cp)] == [swarmcache.NotCached, swarmcache.CopyFailed]


@pytest.mark.usefixtures("hung")
async def test_coroutines_on_a_hung_mount_hold_up_none_on_another(node, mount):
    async with aio.Client(node.socket) as client:
        endless = [asyncio.create_task(client.get(mount / "file")) for _ in range(aio.THREADS_MAX)]
        await asyncio.sleep(0)
        try:
            assert (await asyncio.wait_for(client.get("/etc/passwd"), 30)).cached
        finally:
            for task in endless:
                task.cancel()
            await asyncio.wait(endless)


@pytest.mark.usefixtures("hung")
async def test_cancelled_coroutines_leave_the_client_usable(node, mount, hung):
    async with aio.Client(node.socket) as client:
        tasks = [asyncio.create_task(client.get(mount / "file")) for _ in range(aio.THREADS_MAX)]
        threads = 1 + len(tasks)  # that of their batch, and then their own
        await asyncio.to_thread(
            wait_until, lambda: len(hung.stuck) == threads, PATIENCE_S, "the calls to hang"
        )
        for task in tasks:
            task.cancel()

        assert (await client.get(mount.parent / "local")).cached


@pytest.mark.parametrize("method", ["get", "hold", "env", "extract", "locate"])
def test_a_signal_handler_ends_a_call_without_a_timeout(client, mount, hung, method):
    def interrupt() -> None:
        wait_until(lambda: hung.stuck, PATIENCE_S, "the call to hang")
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    former = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    threading.Thread(target=interrupt).start()
    try:
        with pytest.raises(KeyboardInterrupt):
            getattr(client, method)(mount / "file")
    finally:
        signal.signal(signal.SIGUSR1, former)

    assert hung.stuck


def test_retries_leave_few_threads_and_do_not_affect_other_mounts(client, mount, hung, monkeypatch):
    monkeypatch.setattr(calls, "HUNG_MAX", 2)

    reasons = {client.get(mount / "file", 0).reason for _ in range(50)}

    assert (reasons, len(hung.stuck)) == ({BLAME}, 2)
    assert client.get("/etc/passwd", PATIENCE_S).cached
    hung.answering.set()
    assert client.get(mount / "file", PATIENCE_S).cached


def test_a_forked_child_does_not_count_the_stuck_threads_of_its_parent(
    client, mount, hung, monkeypatch
):
    monkeypatch.setattr(calls, "HUNG_MAX", 1)
    assert client.get(mount / "file", 0).reason == BLAME

    if not (child := os.fork()):
        hung.answering.set()
        os._exit(not client.get(mount / "file", 10).cached)

    assert os.waitpid(child, 0)[1] == 0


def test_no_thread_of_a_finished_call_is_left_at_a_fork(node, mount):
    """Python 3.12 would warn that the process is multi-threaded."""
    program = """
import os, sys, swarmcache
counts = set()
os.register_at_fork(before=lambda: counts.add(len(os.listdir("/proc/self/task"))))  # runs last
from swarmcache.engine.client import threads as calls
calls.POLL_S = 10
for _ in range(100):
    swarmcache.Client(sys.argv[1]).get(sys.argv[2])
    if not os.fork():
        os._exit(0)
    os.wait()
print(counts)
"""
    command = [sys.executable, "-c", program, node.socket, mount / "file"]

    assert subprocess.check_output(command, cwd=PACKAGE_PARENT, text=True) == "{1}\n"


def test_an_iterator_continues_after_a_file_that_hangs(client, mount, hung):
    local = mount.parent / "local"
    client.get(local, PATIENCE_S, strict=True)

    with client.iter_files([mount / "file", local], 0, 1) as files:
        assert next(files) == str(mount / "file")
        hung.answering.set()
        assert [Path(each).read_text() for each in files] == ["local"]


@pytest.mark.parametrize(("step", "content"), [("fsync", "remote"), ("rename", "local")])
def test_a_copy_that_was_abandoned_does_what_its_error_says(
    client, mount, hung, monkeypatch, step, content
):
    """The server answers again after the timeout."""
    destination, real = mount.parent / "results/file", getattr(os, step)
    destination.parent.mkdir()
    destination.write_text("remote")
    monkeypatch.setattr(os, step, lambda *args, **options: (hung.wait(), real(*args, **options)))

    with pytest.raises(swarmcache.CopyFailed, match=BLAME) as raised:
        client.cp(mount.parent / "local", destination, timeout_s=2)
    hung.answering.set()
    wait_until(lambda: not calls._cancelled, PATIENCE_S, "the copy to end")

    assert ("may still replace" in str(raised.value)) == (content == "local")
    assert [each.read_text() for each in destination.parent.iterdir()] == [content]


def test_progress_is_reported_in_the_thread_of_the_caller(client, mount):
    threads = set()

    client.cp(mount / "file", mount / "copy", lambda _: threads.add(threading.get_ident()))

    assert threads == {threading.get_ident()}


# --- several mounts ------------------------------------------------------------------------------

NAMED = "the file server nfs01:/export did not answer in time"
LONG_S = 1000.0


@pytest.fixture
def home(mount: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A healthy mount with a link to the hung one. Both are entered in the mount table."""
    home = mount.with_name("my home")
    (home / "tree").mkdir(parents=True)
    for name in ("file", "tree/file"):
        (home / name).write_text("healthy")
    (home / "link").symlink_to("../mount/file")
    table = names._mount_table()
    for minor, (point, source) in enumerate([(mount, "nfs01:/export"), (home, "nfs02:/home")]):
        escaped = str(point).replace(" ", r"\040")
        table.append(f"1 1 0:{9000 + minor} / {escaped} rw - nfs4 {source} rw".encode().split())
    monkeypatch.setattr(names, "_mount_table", lambda: table)
    return home


@pytest.fixture
def mixed(mount: Path, home: Path, hung: HungPaths, monkeypatch) -> list[str]:
    """Paths that alternate between hung and healthy. ``LONG_S`` passes once the latter are done."""
    paths = [mount / "file", home / "file", home / "link", mount.parent / "local"]
    cached, make = set(), swarmcache.Answer.__new__

    def note(cls, asked, path, **details):
        cached.update([os.fsdecode(asked)] if details.get("cached") else [])
        return make(cls, asked, path, **details)

    def monotonic() -> float:
        """Only the calls that are stuck see the time jump."""
        waiter = sys._getframe(1).f_locals.get("self")
        is_stuck = any(calls._running.get(thread) is waiter for thread in list(hung.stuck))
        return time.monotonic() + 2 * LONG_S * (is_stuck and cached >= set(listed[1::2]))

    listed = list(map(str, [*paths, mount, home / "tree"]))
    monkeypatch.setattr(swarmcache.Answer, "__new__", note)
    monkeypatch.setattr(calls, "time", SimpleNamespace(monotonic=monotonic, sleep=time.sleep))
    return listed


def test_a_timeout_names_the_file_server_also_behind_a_link(client, home, mixed):
    client.get_many(mixed[1::2])  # so that the time passes once a call is stuck

    assert client.get(home / "link", LONG_S).reason == NAMED


@pytest.mark.parametrize("kind", ["blocking", "aio"])
async def test_only_the_paths_on_the_hung_mount_fall_back(node, client, mixed, kind):
    if kind == "blocking":
        answers = client.get_many(mixed, LONG_S)
    else:
        async with aio.Client(node.socket) as other:
            answers = await other.get_many(mixed, LONG_S)

    assert [(each, each.reason) for each in answers[::2]] == [(path, NAMED) for path in mixed[::2]]
    assert [each.asked for each in answers if each.cached] == mixed[1::2]


@pytest.mark.parametrize("bundle", [False, True])
def test_get_prints_the_copies_of_the_healthy_paths(node, home, mixed, capfd, bundle):
    (home / "list.bundle").write_text("\n".join(mixed))

    files = [f"{home}/list.bundle"] if bundle else mixed
    code = prepare_get(files, socket=node.socket, timeout=LONG_S)()

    printed, said = capfd.readouterr()
    lines = (Path(printed.strip()).read_text() if bundle else printed).splitlines()
    assert (code, lines[::2], said.count(NAMED)) == (0, mixed[::2], 3)
    assert [line.startswith(str(node.cache_dir)) for line in lines] == [False, True] * 3


def test_the_server_of_a_bundle_is_not_blamed_for_that_of_its_members(client, mount, home, mixed):
    client.get_many(mixed[1::2])  # so that the time passes once a call is stuck
    (home / "list.bundle").write_text(str(mount / "file"))

    request = Request(client.connections, [bytes(home / "list.bundle")], LONG_S)
    (answer,) = get_answers(request.replace(bundle=None))

    assert [NAMED in line for line in answer.complaints()] == [True]


def test_an_exception_in_a_callback_cancels_the_calls_on_all_mounts(client, mount, home, hung):
    def get(part):
        if part.paths == [bytes(home)]:
            wait_until(lambda: hung.stuck, PATIENCE_S, "the other call to hang")
            part.on_progress(SimpleNamespace(index=0))
        return client.get_many(part.paths, part.left_s())

    def fail(progress) -> None:
        raise KeyError(progress.index, threading.get_ident())

    request = Request(client.connections, [bytes(mount), bytes(home)], LONG_S, fail)
    with pytest.raises(KeyError) as raised:
        list(get_by_mount(request, get, MountPart()))

    assert raised.value.args == (1, threading.get_ident())
    assert [calls._running[thread].cancelled for thread in hung.stuck] == [True]


# --- commands ------------------------------------------------------------------------------------


def start(node: LocalNode, mount: Path, line: str) -> subprocess.Popen[str]:
    """``@`` in the line stands for the hung directory."""
    return subprocess.Popen(
        [*hung_paths.COMMAND, mount, *line.replace("@", str(mount)).split()],
        env={"SWARMCACHE_SOCKET": str(node.socket)},
        cwd=mount.parent,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def test_a_timeout_ends_a_command_with_its_documented_result(node, mount):
    expected = {
        "get --timeout 0 @/file @": (0, "@/file\n@\n"),
        "get --timeout 0 --strict mount/list.bundle": (3, "@/list.bundle\n"),
        "get --timeout 0 --extract @/file": (1, ""),
        "env --timeout 0 @": (0, "@\n"),
        "cp --timeout 0 local @": (4, ""),
        "cp -r --timeout 0 @ copy": (4, ""),
    }
    found = {}

    with ExitStack() as stack:
        processes = {line: stack.enter_context(start(node, mount, line)) for line in expected}
        for process in processes.values():
            stack.callback(process.kill)
        for line, process in processes.items():
            stdout, stderr = process.communicate(timeout=PATIENCE_S)
            assert BLAME in stderr, line
            found[line] = (process.returncode, stdout.replace(str(mount), "@"))

    assert found == expected


@pytest.mark.parametrize(
    ("line", "number", "code"),
    [
        *(
            (line, signal.SIGINT, -signal.SIGINT)
            for line in (
                *("get @/file", "get --config @/file local", "env @", "cp local @", "pin @/file"),
                *("prefetch --all @", "locate @", "path @", "ls @", "forget @", "cf @/file"),
                "doctor --clean @",
            )
        ),
        ("get @/file", signal.SIGTERM, -signal.SIGTERM),
        ("cp local @", signal.SIGTERM, 128 + signal.SIGTERM),
        ("cf -cp local @/file", signal.SIGTERM, 128 + signal.SIGTERM),
    ],
)
def test_a_signal_ends_a_command(node, mount, line, number, code):
    with start(node, mount, line) as process:
        try:
            assert "stuck\n" in iter(process.stderr.readline, "")
            process.send_signal(number)

            assert process.wait(PATIENCE_S) == code
            assert "Traceback" not in process.stderr.read()
        finally:
            process.kill()
