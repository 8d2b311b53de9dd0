"""The Python API against a real daemon: paths, holds, threads, forks, event loops."""

from __future__ import annotations

import ast
import asyncio
import importlib
import multiprocessing
import os
import pickle
import shutil
import signal
import socket
import subprocess
import sys
import textwrap
import threading
import types
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import swarmcache
from swarmcache import aio
from swarmcache.engine.client.cache_client import ask
from swarmcache.engine.client.files import source as source_module
from swarmcache.engine.wire.directories import Done, Tick
from swarmcache.engine.wire.local import LOOK_UP_MAX, Cached, FileOutcome, Get, Pin, Rm, Unpin
from swarmcache.engine.wire.local import Answer as DaemonAnswer
from swarmcache.store.room.space import UNCOUNTED_MAX_BYTES
from testbed.box import wait_until
from tests.support.descriptors import has_open, open_descriptors, opened_since
from tests.support.local_daemons import PACKAGE_PARENT, LocalDaemons, LocalNode
from tests.support.scripted_daemon import Asked, ScriptedDaemon, caching_in

MIB = 1 << 20
DEADLINE_S = 60.0
# Space for one big file, not for two.
TIGHT_BYTES = UNCOUNTED_MAX_BYTES + 5 * MIB // 2


@pytest.fixture(scope="module")
def local(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalDaemons]:
    with LocalDaemons(tmp_path_factory.mktemp("api")) as local:
        local.start_tracker()
        yield local


@pytest.fixture(scope="module")
def node(local: LocalDaemons) -> LocalNode:
    return local.start_daemon("roomy", "[cache]\nmax_usage = '90%'\nmin_free = 0\n")


@pytest.fixture(scope="module")
def tight_node(local: LocalDaemons) -> LocalNode:
    settings = f"[cache]\nmax_usage = {TIGHT_BYTES}\nmin_free = 0\nmin_age = 0\n"
    return local.start_daemon("tight", settings)


@pytest.fixture
def client(node: LocalNode) -> Iterator[swarmcache.Client]:
    with swarmcache.Client(bytes(node.socket)) as client:
        yield client


@pytest.fixture
def tight_client(tight_node: LocalNode) -> Iterator[swarmcache.Client]:
    """A client without claims, so that only holds keep a copy."""
    with swarmcache.Client(bytes(tight_node.socket)) as client:
        client.connections.claims = False
        yield client


@pytest.fixture
async def async_client(node: LocalNode) -> AsyncIterator[aio.Client]:
    async with aio.Client(bytes(node.socket)) as client:
        yield client


@pytest.fixture
def daemon_of_all(node: LocalNode, monkeypatch: pytest.MonkeyPatch) -> LocalNode:
    """The daemon that a client without arguments finds."""
    monkeypatch.setenv("SWARMCACHE_SOCKET", str(node.socket))
    return node


def small_files(directory: Path, count: int) -> list[Path]:
    files = [directory / f"file-{number}" for number in range(count)]
    for file in files:
        file.write_text(file.name)
    return files


def run_program(program: str, *arguments: str | Path) -> subprocess.CompletedProcess[bytes]:
    """Run a Python program in a new process that can import this package."""
    command = [sys.executable, "-c", program, *arguments]
    return subprocess.run(command, cwd=PACKAGE_PARENT, capture_output=True, check=False)


def big_files(directory: Path) -> tuple[Path, Path]:
    first, second = directory / "first", directory / "second"
    for file in (first, second):
        file.write_bytes(os.urandom(2 * MIB))
    return first, second


# --- functions -----------------------------------------------------------------------------------


@pytest.mark.usefixtures("daemon_of_all")
def test_functions_give_the_paths_of_copies(node: LocalNode, tmp_path: Path) -> None:
    first, *others = small_files(tmp_path, 3)

    path = swarmcache.get(first)
    assert Path(path).is_relative_to(node.cache_dir) and Path(path).read_text() == "file-0"
    both = swarmcache.get_many([bytes(first), str(first)])
    assert both == [path, path]
    assert {type(each) for each in (path, *both)} == {str}, "torch.load reads no subclass"
    assert [Path(copy).read_text() for copy in swarmcache.get_many(others)] == ["file-1", "file-2"]
    with swarmcache.hold(first, strict=True) as local:
        assert local == path


@pytest.mark.usefixtures("daemon_of_all")
def test_cp_writes_and_locate_finds(node: LocalNode, tmp_path: Path) -> None:
    (source,) = small_files(tmp_path, 1)
    (tmp_path / "server").mkdir()

    written = swarmcache.cp(source, tmp_path / "server")
    assert Path(written).read_text() == "file-0"
    assert swarmcache.get(written, strict=True).startswith(str(node.cache_dir))
    (found,) = swarmcache.locate(written)
    assert [replica.path for replica in found.replicas] == [os.fsencode(swarmcache.get(written))]
    with pytest.raises(swarmcache.CopyFailed, match="No such file"):
        swarmcache.cp(source, tmp_path / "nowhere" / "file")


def test_a_directory_gives_a_directory(client: swarmcache.Client, tmp_path: Path) -> None:
    (tmp_path / "tree").mkdir()
    (file,) = small_files(tmp_path / "tree", 1)

    tree, copy = client.get_many([tmp_path / "tree", file], strict=True)
    assert Path(copy).parent == Path(tree)


def test_files_and_directories_replace_former_links(
    client: swarmcache.Client, tmp_path: Path
) -> None:
    tree = tmp_path / "tree"
    (tree / "real").mkdir(parents=True)
    small_files(tree / "real", 1)
    for name, target in (("a", "real/file-0"), ("b", "real")):
        (tree / name).symlink_to(target)
    assert (Path(client.get(tree, strict=True)) / "a").is_symlink()
    for name in ("a", "b"):
        (tree / name).unlink()
    (tree / "a").write_text("a file now")
    (tree / "b").mkdir()
    (tree / "b" / "file").write_text("in a directory now")

    copy = Path(client.get(tree, strict=True))

    assert not (copy / "a").is_symlink() and not (copy / "b").is_symlink()
    assert (copy / "a").read_text() == "a file now"
    assert (copy / "b" / "file").read_text() == "in a directory now"
    assert not (copy / "real" / "file").exists()


def shown_by(tree: Path) -> dict[Path, str]:
    """Return the contents of all files and the targets of all links below a directory."""
    return {
        path.relative_to(tree): str(path.readlink()) if path.is_symlink() else path.read_text()
        for path in tree.rglob("*")
        if path.is_symlink() or path.is_file()
    }


def test_deleted_entries_are_removed_from_the_copy(
    client: swarmcache.Client, tmp_path: Path
) -> None:
    tree = tmp_path / "tree"
    for name in ("gone", "kept", "link now", "empty now", "links now/file", "below/gone"):
        (tree / name).parent.mkdir(parents=True, exist_ok=True)
        (tree / name).write_text(name)
    (tree / "bare").mkdir()
    assert shown_by(Path(client.get(tree, strict=True))) == shown_by(tree)

    for name in ("gone", "link now", "empty now", "links now/file", "below/gone"):
        (tree / name).unlink()
    for name in ("links now", "below", "bare"):
        (tree / name).rmdir()
        (tree / name).symlink_to("kept")
    (tree / "link now").symlink_to("kept")
    (tree / "empty now").mkdir()

    copy = Path(client.get(tree, strict=True))
    assert shown_by(copy) == shown_by(tree)
    assert (copy / "empty now").is_dir()


def test_a_file_replaces_a_directory_of_links_and_empty_directories(
    client: swarmcache.Client, tmp_path: Path
) -> None:
    tree = tmp_path / "tree"
    (tree / "model" / "parts" / "none").mkdir(parents=True)
    (tree / "model" / "parts" / "1").write_text("weights")
    (tree / "model" / "first").symlink_to("parts/1")
    client.get(tree, strict=True)
    shutil.rmtree(tree / "model")
    (tree / "model").write_text("a file now")

    assert shown_by(Path(client.get(tree, strict=True))) == shown_by(tree)


@pytest.mark.parametrize("leads_to", ["run-1", "run"])
def test_a_link_replaces_a_moved_directory(
    client: swarmcache.Client, tmp_path: Path, leads_to: str
) -> None:
    """The link's target has files of the same names, or is the link itself."""
    tree = tmp_path / "tree"
    (tree / "run").mkdir(parents=True)
    (tree / "run" / "weights").write_text("weights")
    client.get(tree, strict=True)
    (tree / "run").rename(tree / "run-1")
    (tree / "run").symlink_to(leads_to)

    copy = Path(client.get(tree, strict=True))

    assert (copy / "run-1" / "weights").read_text() == "weights"
    assert os.readlink(copy / "run") == leads_to
    assert (copy / "run").exists() == (leads_to == "run-1")


def test_a_directory_whose_only_file_has_moved_and_left_a_link_is_copied(
    client: swarmcache.Client, tmp_path: Path
) -> None:
    tree = tmp_path / "tree"
    tree.mkdir()
    (file,) = small_files(tree, 1)
    client.get(tree, strict=True)
    file.rename(tmp_path / "moved")
    file.symlink_to(tmp_path / "moved")

    copy = Path(client.get(tree, strict=True))

    assert {path.name: path.read_text() for path in copy.iterdir()} == {"file-0": "file-0"}


@pytest.mark.slow
def test_concurrent_jobs_update_a_changed_directory(node: LocalNode, tmp_path: Path) -> None:
    tree = tmp_path / "tree"
    begin = threading.Barrier(8)

    def get() -> str:
        with swarmcache.Client(bytes(node.socket)) as client:
            begin.wait(DEADLINE_S)
            return client.get(tree, strict=True)

    with ThreadPoolExecutor(8) as threads:
        for change in range(10):
            shutil.rmtree(tree, ignore_errors=True)
            for name in ("always", f"{change}/a", f"{change}/b/c"):
                (tree / name).parent.mkdir(parents=True, exist_ok=True)
                (tree / name).write_text(name)
            (tree / f"{change + 1}").symlink_to("always")  # replaced by files in the next round
            (tree / f"{change - 1}").symlink_to("always")
            copies = {future.result() for future in [threads.submit(get) for _ in range(8)]}
            assert len(copies) == 1
            assert shown_by(Path(copies.pop())) == shown_by(tree)


def done(client: swarmcache.Client, request: Pin | Unpin | Rm) -> bool:
    replies = ask(client.connections, request)
    return {each.done for each in replies if isinstance(each, FileOutcome)} == {True}


def test_an_update_follows_the_source_but_keeps_the_pin_and_files_that_jobs_added(
    client: swarmcache.Client, tmp_path: Path
) -> None:
    tree = tmp_path / "tree"
    tree.mkdir()
    pinned, other = small_files(tree, 2)
    copy = Path(client.get(tree, strict=True))
    assert done(client, Pin([bytes(pinned)]))
    with client.hold(pinned, strict=True) as held:
        pinned.unlink()
        assert client.get(tree).cached and not Path(held).exists()

    (copy / "index").write_text("made by a job")
    assert client.get(tree, strict=True) == str(copy)
    assert sorted(os.listdir(copy)) == [other.name, "index"]

    # The pin of a part applies to the whole directory and its later versions.
    assert not done(client, Rm([bytes(tree)]))
    assert (copy / other.name).exists()
    assert done(client, Unpin([bytes(tree)]))
    assert done(client, Rm([bytes(tree)]))
    assert not (copy / other.name).exists()


def test_a_copy_of_a_copy_is_the_copy(client: swarmcache.Client, tmp_path: Path) -> None:
    """A script that was given a copy may call get on it."""
    tree = tmp_path / "tree"
    tree.mkdir()
    files = small_files(tree, 12)
    os.utime(files[0], (1, 1))
    copies = client.get_many([tree, *files], strict=True)

    again = client.get_many(copies, strict=True)
    assert again == copies and all(answer.hit for answer in again)
    with client.hold(again[1], strict=True) as local:
        assert local == copies[1]

    own = Path(copies[0]) / "index"
    own.write_text("made by a job")
    os.utime(own, (1, 1))
    answer = client.get(own)
    assert (str(answer), answer.cached) == (str(own), False)
    assert "is not a cached copy" in answer.reason


def test_an_answer_is_a_path_with_attributes(client: swarmcache.Client, tmp_path: Path) -> None:
    (file,) = small_files(tmp_path, 1)
    answer = client.get(file)

    assert answer.cached and not answer.hit
    assert Path(answer).read_text() == "file-0" and answer + ".idx" == f"{answer.path}.idx"
    unpickled = pickle.loads(pickle.dumps(answer))
    assert type(unpickled) is str and unpickled == answer
    assert {type(each) for each in (answer.path, str(answer), f"{answer}")} == {str}


def test_without_a_daemon_there_is_the_original_path_or_an_error(tmp_path: Path) -> None:
    (file,) = small_files(tmp_path, 1)
    missing = tmp_path / "missing"
    with swarmcache.Client(bytes(tmp_path / "no.sock")) as client:
        assert client.get_many([file, missing]) == [str(file), str(missing)]
        with client.hold(file) as local:
            assert local == str(file)
        for ask_for in (client.get, client.hold):
            with pytest.raises(swarmcache.NotCached, match=r"file-0.*no daemon answers"):
                ask_for(file, strict=True)
            with pytest.raises(swarmcache.SourceUnreadable, match=r"missing.*No such file"):
                ask_for(missing, strict=True)
        with pytest.raises(swarmcache.SourceUnreadable):
            client.get_many([missing, file], strict=True)


def test_a_program_imports_only_what_it_uses() -> None:
    program = (
        "import sys; before = set(sys.modules); import swarmcache\n"
        "new = set(sys.modules) - before - {'swarmcache.system'}\n"
        "assert new == {'__future__', 'swarmcache', 'swarmcache.system.lazy_imports'}, new\n"
        "assert all(getattr(swarmcache, name) for name in swarmcache.__all__)\n"
        "assert set(swarmcache.__all__) <= set(dir(swarmcache))\n"
        "assert not hasattr(swarmcache, 'nothing')\n"
    )
    done = subprocess.run(
        [sys.executable, "-W", "error", "-c", program],
        cwd=PACKAGE_PARENT,
        capture_output=True,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, b"")


@pytest.mark.slow
def test_all_returned_types_are_exported(tmp_path: Path) -> None:
    program = tmp_path / "program.py"
    program.write_text(
        textwrap.dedent("""\
            import swarmcache
            from swarmcache import aio

            class Loader(aio.Client):
                def load(self) -> None: ...

            async def load() -> None:
                async with Loader() as loader:
                    loader.load()

            def show(progress: swarmcache.CopyProgress) -> None:
                print(progress.done_bytes)

            swarmcache.Client().cp("model.pt", "/nfs/results/", show)
            swarmcache.nothing  # type: ignore[attr-defined]
            """)
    )
    done = subprocess.run(
        [sys.executable, "-m", "mypy", "--strict", "--cache-dir", tmp_path / "cache", program],
        cwd=tmp_path,
        capture_output=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout.decode()


def test_a_child_that_is_forked_during_an_import_can_import_the_same(tmp_path: Path) -> None:
    """A data loader forks a worker while a thread fetches its first files."""
    program = (
        "import os, signal, sys, threading, swarmcache\n"
        "begun, forked = threading.Event(), threading.Event()\n"
        "class Slow:\n"
        "    def find_spec(self, name, *_):\n"
        "        if name == 'swarmcache.api':\n"
        "            begun.set()\n"
        "            forked.wait(0.2)\n"
        "sys.meta_path.insert(0, Slow())\n"
        "thread = threading.Thread(target=lambda: swarmcache.get)\n"
        "thread.start()\n"
        "begun.wait()\n"
        "child = os.fork()\n"
        "if child == 0:\n"
        "    signal.alarm(10)\n"
        "    swarmcache.get\n"
        "    os._exit(0)\n"
        "forked.set()\n"
        "thread.join()\n"
        "sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))\n"
    )
    done = subprocess.run([sys.executable, "-c", program], cwd=PACKAGE_PARENT, check=False)
    assert done.returncode == 0


def test_a_thread_can_fork_after_an_import_was_interrupted() -> None:
    """^C in a notebook arrives just as the import begins or ends."""
    program = textwrap.dedent("""\
        import os, sys, threading
        from swarmcache.system import lazy_imports

        def interrupt(frame, event, _):
            if event == "return":
                raise KeyboardInterrupt
            return interrupt

        def fork():
            child = os.fork()
            if child == 0:
                os._exit(0)
            os.waitpid(child, 0)

        lazy_imports.IMPORT_MAX_S = 0.01
        sys.settrace(interrupt)
        try:
            with lazy_imports.IMPORTING:
                pass
        except KeyboardInterrupt:
            sys.settrace(None)
        for _ in range(2):
            thread = threading.Thread(target=fork, daemon=True)
            thread.start()
            thread.join(10)
        sys.exit(thread.is_alive())
        """)
    done = subprocess.run([sys.executable, "-c", program], cwd=PACKAGE_PARENT, check=False)
    assert done.returncode == 0


# --- many at once --------------------------------------------------------------------------------


def test_many_files_are_looked_up_together(client: swarmcache.Client, tmp_path: Path) -> None:
    """Some are cached already, some are not, some do not exist, some are named twice."""
    files = small_files(tmp_path, LOOK_UP_MAX + 10)
    assert all(answer.cached for answer in client.get_many(files[::2]))
    asked = [*files, tmp_path / "missing", *files[:5]]

    answers = client.get_many(asked)

    missing = answers.pop(len(files))
    assert not missing.usable and missing == str(tmp_path / "missing")
    del asked[len(files)]
    assert [Path(answer).read_text() for answer in answers] == [file.name for file in asked]
    assert all(answer.hit for answer in answers[: len(files) : 2])
    assert all(answer.cached for answer in answers)


def test_a_changed_source_is_no_hit(client: swarmcache.Client, tmp_path: Path) -> None:
    files = small_files(tmp_path, 3)
    client.get_many(files)
    files[1].write_text("changed")

    answers = client.get_many(files)

    assert [answer.hit for answer in answers] == [True, False, True]
    assert Path(answers[1]).read_text() == "changed"


def test_batches_shrink_to_the_file_descriptor_limit(
    client: swarmcache.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = small_files(tmp_path, 100)
    opened, real_open = [0], source_module.open_source

    def open_few(asked: bytes, **options: Any) -> source_module.Source:
        if len(opened_since(before)) > 10:
            opened[0] += 1
            refused = OSError(24, "Too many open files")
            raise swarmcache.SourceUnreadable(str(refused)) from refused
        return real_open(asked, **options)

    client.get(files[0])
    before = open_descriptors()
    monkeypatch.setattr(source_module, "open_source", open_few)

    answers = client.get_many(files)

    assert opened[0] > 0, "there was no need to wait for others to be closed"
    assert [Path(answer).read_text() for answer in answers] == [file.name for file in files]


@pytest.mark.usefixtures("daemon_of_all")
def test_get_works_where_select_offers_only_poll(node: LocalNode, tmp_path: Path) -> None:
    """gevent replaces the functions that would block all greenlets."""
    files = small_files(tmp_path, 40)
    program = (
        "import select, sys\n"
        "del select.epoll\n"
        "import swarmcache\n"
        "print(*swarmcache.get_many(sys.argv[1:], strict=True), sep='\\n')\n"
    )
    done = run_program(program, *files)
    assert done.returncode == 0, done.stderr
    assert all(
        Path(copy).is_relative_to(node.cache_dir) for copy in done.stdout.decode().splitlines()
    )


@pytest.mark.parametrize("spare", range(1, 5))
def test_a_process_without_descriptors_gets_the_original_path(
    node: LocalNode, tmp_path: Path, spare: int
) -> None:
    """The process has just enough file descriptors for the source, for the connection, etc."""
    (file,) = small_files(tmp_path, 1)
    program = (
        "import json, os, resource, swarmcache\n"
        f"client = swarmcache.Client({str(node.socket)!r})\n"
        "lowest = os.dup(0)\n"
        "os.close(lowest)\n"
        f"resource.setrlimit(resource.RLIMIT_NOFILE, (lowest + {spare}, 4096))\n"
        f"print(client.get({str(file)!r}))\n"
    )
    done = run_program(program)
    assert (done.returncode, done.stderr) == (0, b"")
    path = Path(os.fsdecode(done.stdout.removesuffix(b"\n")))
    assert path == file or path.is_relative_to(node.cache_dir)


def test_few_descriptors_make_a_call_slower_and_all_files_cached(
    client: swarmcache.Client, node: LocalNode, tmp_path: Path
) -> None:
    files = [str(file) for file in small_files(tmp_path, 100)]
    client.get_many(files, strict=True)
    program = (
        "import os, resource, sys, swarmcache\n"
        f"client = swarmcache.Client({str(node.socket)!r})\n"
        "lowest = os.dup(0)\n"
        "os.close(lowest)\n"
        "resource.setrlimit(resource.RLIMIT_NOFILE, (lowest + 30, 4096))\n"
        "print(sum(answer.cached for answer in client.get_many(sys.argv[1:])))\n"
    )
    done = run_program(program, *files)
    assert (done.returncode, done.stderr, done.stdout) == (0, b"", b"100\n")


def test_few_descriptors_leave_every_new_file_usable(node: LocalNode, tmp_path: Path) -> None:
    """After a transfer the source is opened again while the first descriptor is still open."""
    files = [tmp_path / f"new-{number}" for number in range(40)]
    for file in files:
        file.write_bytes(os.urandom(300_000))
    program = (
        "import os, resource, sys, swarmcache\n"
        f"client = swarmcache.Client({str(node.socket)!r})\n"
        "lowest = os.dup(0)\n"
        "os.close(lowest)\n"
        "resource.setrlimit(resource.RLIMIT_NOFILE, (lowest + 20, 4096))\n"
        "print([answer.reason for answer in client.get_many(sys.argv[1:]) if not answer.usable])\n"
    )
    done = run_program(program, *files)
    assert (done.returncode, done.stderr, done.stdout) == (0, b"", b"[]\n")


def test_an_interrupted_call_leaves_no_source_open(
    client: swarmcache.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """^C in a notebook, or an alarm, can arrive at any moment."""
    files = small_files(tmp_path, 60)
    real_open = source_module.open_source
    still = 0

    def open_or_stop(asked: bytes, **options: Any) -> source_module.Source:
        nonlocal still
        still -= 1
        if not still:
            raise KeyboardInterrupt
        return real_open(asked, **options)

    monkeypatch.setattr(source_module, "open_source", open_or_stop)
    for still in (10, 40):  # noqa: B007 (counted down above)
        with pytest.raises(KeyboardInterrupt):
            client.get_many(files)
    assert not has_open(*files)


@pytest.mark.slow
def test_threads_share_a_client(client: swarmcache.Client, tmp_path: Path) -> None:
    files = small_files(tmp_path, 40)

    def ask(first: int) -> list[str]:
        some = files[first:] + files[:first]
        with client.hold(some[0], strict=True) as held:
            paths = client.get_many(some, strict=True)
        assert held == paths[0]
        return sorted(paths)

    with ThreadPoolExecutor(8) as threads:
        results = list(threads.map(ask, range(0, 40, 2), timeout=DEADLINE_S))
    assert all(result == results[0] for result in results)


# --- holds ---------------------------------------------------------------------------------------


def is_kept(client: swarmcache.Client, file: Path, other: Path) -> bool:
    """Whether the copy of ``file`` survives when only one of the two files fits."""
    kept = not client.get(other).cached
    assert client.get(file).hit == kept
    return kept


def held(client: swarmcache.Client, file: Path) -> swarmcache.Hold:
    """Hold the copy, retrying until the daemon has evicted enough for it."""
    holds: list[swarmcache.Hold] = []

    def is_held() -> bool:
        holds.append(client.hold(file))
        return holds[-1].held

    wait_until(is_held, DEADLINE_S, "the copy to be held")
    return holds[-1]


def goes(client: swarmcache.Client, file: Path, other: Path) -> bool:
    """Whether the copy can be evicted once the daemon has finished with it."""
    wait_until(lambda: not is_kept(client, file, other), DEADLINE_S, "the copy to be evicted")
    return True


def test_a_hold_keeps_the_copy_until_its_block_ends(
    tight_client: swarmcache.Client, tmp_path: Path
) -> None:
    first, second = big_files(tmp_path)
    with held(tight_client, first), tight_client.hold(first, strict=True) as local:
        assert Path(local).read_bytes() == first.read_bytes()
        with tight_client.hold(first):
            pass
        assert is_kept(tight_client, first, second)
    assert goes(tight_client, first, second)


def test_the_default_socket_timeout_does_not_affect_holds(
    client: swarmcache.Client, tmp_path: Path
) -> None:
    """Programs that download from the web often set one."""
    first, second = small_files(tmp_path, 2)

    former = socket.getdefaulttimeout()
    socket.setdefaulttimeout(0.01)
    try:
        with client.hold(first, strict=True), client.hold(second, strict=True):
            pass
    finally:
        socket.setdefaulttimeout(former)


def test_a_directory_is_held_with_all_files_in_it(
    tight_client: swarmcache.Client, tmp_path: Path
) -> None:
    tree = tmp_path / "tree"
    tree.mkdir()
    first, second = big_files(tmp_path)
    first = first.rename(tree / "first")
    (tree / "empty").touch()
    with held(tight_client, tree) as local:
        assert (Path(local) / "first").read_bytes() == first.read_bytes()
        assert is_kept(tight_client, first, second)
    assert goes(tight_client, first, second)


def test_a_hold_without_a_block_ends_with_its_release_or_the_client(
    tight_node: LocalNode, tight_client: swarmcache.Client, tmp_path: Path
) -> None:
    first, second = big_files(tmp_path)
    hold = held(tight_client, first)
    assert hold.held and is_kept(tight_client, first, second)
    hold.release()
    hold.release()
    assert goes(tight_client, first, second)

    other = swarmcache.Client(bytes(tight_node.socket))
    hold = held(other, first)
    assert is_kept(tight_client, first, second)
    other.close()
    assert goes(tight_client, first, second)
    hold.release()  # already released: does nothing


def forked(run: Callable[[], None]) -> int:
    """Call a function in a forked child that exits without cleanup; return its exit code."""
    pid = os.fork()
    if pid == 0:
        code = 70
        try:
            run()
            code = 0
        finally:
            os._exit(code)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def test_a_hold_survives_forked_children(tight_client: swarmcache.Client, tmp_path: Path) -> None:
    first, second = big_files(tmp_path)
    (small,) = small_files(tmp_path, 1)
    with held(tight_client, first) as local:
        hold = tight_client.hold(first, strict=True)

        def work() -> None:
            assert tight_client.get(first) == local
            with tight_client.hold(small, strict=True):
                pass
            hold.release()
            tight_client.close()

        assert forked(lambda: None) == 0
        assert forked(work) == 0
        assert hold.held and is_kept(tight_client, first, second)
        hold.release()
        assert is_kept(tight_client, first, second), "held twice"
    assert goes(tight_client, first, second)


def test_a_surviving_child_keeps_the_holds_of_its_parent(
    tight_node: LocalNode, tight_client: swarmcache.Client, tmp_path: Path
) -> None:
    first, second = big_files(tmp_path)
    program = (
        "import os, sys, swarmcache\n"
        f"client = swarmcache.Client({str(tight_node.socket)!r})\n"
        f"while not (hold := client.hold({str(first)!r})).held:\n"
        "    pass\n"
        "with hold:\n"
        "    if os.fork():\n"
        "        os._exit(0)\n"
        "    client.get('/etc/hostname')\n"
        "    print('alone', flush=True)\n"
        "    sys.stdin.read()\n"
    )
    with subprocess.Popen(
        [sys.executable, "-W", "error", "-c", program],
        cwd=PACKAGE_PARENT,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as started:
        assert started.stdin is not None and started.stdout is not None
        assert started.stdout.readline() == b"alone\n" and started.wait(DEADLINE_S) == 0
        assert is_kept(tight_client, first, second)
        started.stdin.close()
        assert started.stdout.read() == b"", "the child has ended"
    assert goes(tight_client, first, second)


@pytest.mark.slow
def test_a_client_can_be_passed_to_a_spawned_child(
    client: swarmcache.Client, tmp_path: Path
) -> None:
    (file,) = small_files(tmp_path, 1)
    copy = client.get(file, strict=True)  # the client now has a connection
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as child:
        assert child.submit(type, client).result(DEADLINE_S) is swarmcache.Client
        assert child.submit(client.get, file, strict=True).result(DEADLINE_S) == copy


async def test_an_asyncio_client_can_be_pickled(async_client: aio.Client, tmp_path: Path) -> None:
    (file,) = small_files(tmp_path, 1)
    copy = await async_client.get(file, strict=True)
    async with pickle.loads(pickle.dumps(async_client)) as other:
        assert await other.get(file) == copy


def test_a_pickled_hold_is_released_only_by_its_creator(
    client: swarmcache.Client, tmp_path: Path
) -> None:
    """A hold may be an attribute of a dataset that a data loader sends to its workers."""
    (file,) = small_files(tmp_path, 1)
    client.get(file)
    with client.hold(file, strict=True) as local:
        hold = client.hold(file, strict=True)
        with pickle.loads(pickle.dumps(hold)) as path:
            assert path == local
        assert hold.held


def test_holds_beyond_the_limit_use_another_connection(tmp_path: Path) -> None:
    """The daemon allows two holds per connection here, and refuses any more."""
    (tmp_path / "run").mkdir(mode=0o700)
    (file,) = small_files(tmp_path, 1)
    caching = caching_in(tmp_path / "cache")
    held: dict[int, int] = {}

    def answer(asked: Asked) -> Iterable[DaemonAnswer]:
        assert isinstance(asked.request, Get)
        for each in caching(asked):
            assert isinstance(each, Cached)
            if asked.request.hold is not None:
                held[asked.connection] = held.get(asked.connection, 0) + 1
                each.held = held[asked.connection] <= 2 and len(held) <= 2
            yield each

    with (
        ScriptedDaemon(tmp_path / "run", answer) as daemon,
        swarmcache.Client(bytes(daemon.path)) as client,
    ):
        assert [client.hold(file).held for _ in range(4)] == [True] * 4
        refused = client.hold(file)
        assert refused.answer.cached and not refused.held
        with pytest.raises(swarmcache.NotCached, match="cannot hold"):
            client.hold(file, strict=True)


def test_a_hold_reconnects_after_a_daemon_restart(tmp_path: Path) -> None:
    (tmp_path / "run").mkdir(mode=0o700)
    (file,) = small_files(tmp_path, 1)
    caching = caching_in(tmp_path / "cache")

    def answer(asked: Asked) -> Iterable[DaemonAnswer]:
        for each in caching(asked):
            assert isinstance(asked.request, Get) and isinstance(each, Cached)
            each.held = asked.request.hold is not None
            yield each

    with swarmcache.Client(bytes(tmp_path / "run" / "daemon.sock")) as client:
        for _ in range(2):
            with ScriptedDaemon(tmp_path / "run", answer) as daemon:
                assert client.hold(file, strict=True).held
            daemon.path.unlink()
        assert not client.hold(file).held


# --- asyncio -------------------------------------------------------------------------------------


def text_of(path: str | Path) -> str:
    return Path(path).read_text(errors="surrogateescape")


async def test_get_many_rejects_a_single_path(async_client: aio.Client) -> None:
    with pytest.raises(TypeError, match="not a single path: '/'"):
        swarmcache.get_many("/")
    with pytest.raises(TypeError, match="not a single path: '/'"):
        await async_client.get_many("/")


async def test_coroutines_have_the_same_names(async_client: aio.Client, tmp_path: Path) -> None:
    files = small_files(tmp_path, LOOK_UP_MAX + 10)
    (tmp_path / "tree").mkdir()
    small_files(tmp_path / "tree", 1)

    answers = await async_client.get_many([*files, tmp_path / "tree", tmp_path / "missing"])
    missing, tree = answers.pop(), answers.pop()
    assert list(map(text_of, answers)) == [file.name for file in files]
    assert text_of(tree + "/file-0") == "file-0" and tree.cached and not missing.usable
    assert await async_client.get(files[0]) == answers[0]
    async with async_client.hold(tmp_path / "tree", strict=True) as local:
        assert local == tree
    (found,) = await async_client.locate(files[0])
    assert len(found.replicas) == 1
    written = await async_client.cp(files[0], tmp_path / "written")
    assert text_of(written) == "file-0"
    status = await async_client.status()
    assert status["node"]["tracker_connected"]


async def test_a_hold_of_a_coroutine_ends_with_its_block(
    tight_node: LocalNode, tight_client: swarmcache.Client, tmp_path: Path
) -> None:
    first, second = big_files(tmp_path)
    held(tight_client, first).release()
    async with aio.Client(bytes(tight_node.socket)) as client:
        async with client.hold(first, strict=True) as local:
            assert text_of(local) == text_of(first)
            assert is_kept(tight_client, first, second)
        assert goes(tight_client, first, second)


async def test_many_coroutines_wait_with_few_threads(tmp_path: Path) -> None:
    (tmp_path / "run").mkdir(mode=0o700)
    files = small_files(tmp_path, 40)
    caching = caching_in(tmp_path / "cache")
    all_asked = threading.Barrier(len(files), timeout=DEADLINE_S)

    def answer(asked: Asked) -> Iterable[DaemonAnswer | bytes]:
        all_asked.wait()
        return caching(asked)

    with ScriptedDaemon(tmp_path / "run", answer) as daemon:
        async with aio.Client(bytes(daemon.path)) as client, asyncio.timeout(DEADLINE_S):
            answers = await asyncio.gather(*map(client.get, files))
    assert list(map(text_of, answers)) == [file.name for file in files]


async def test_slow_directories_do_not_block_files(tmp_path: Path) -> None:
    (tmp_path / "run").mkdir(mode=0o700)
    (file,) = small_files(tmp_path, 1)
    trees = [tmp_path / f"tree-{number}" for number in range(aio.THREADS_MAX)]
    for tree in trees:
        tree.mkdir()
    all_asked = threading.Barrier(len(trees) + 1, timeout=DEADLINE_S)
    file_arrived = threading.Event()

    def session(_):
        all_asked.wait()
        file_arrived.wait(DEADLINE_S)
        return [Done(bytes(tmp_path), 0, 0, [])]

    with ScriptedDaemon(tmp_path / "run", caching_in(tmp_path / "cache")) as daemon:
        daemon.session = session
        async with aio.Client(bytes(daemon.path)) as client:
            directories = asyncio.gather(*map(client.get, trees))
            await asyncio.to_thread(all_asked.wait)
            try:
                async with asyncio.timeout(5):
                    assert text_of(await client.get(file)) == "file-0"
            finally:
                file_arrived.set()
                answers = await directories
    assert all(answer.cached for answer in answers)


async def test_cancelling_a_task_cancels_its_copy(
    async_client: aio.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the copy could replace a file that was written later."""
    (tmp_path / "server").mkdir()
    (source,) = small_files(tmp_path, 1)
    writing, check_cancelled, ended = threading.Event(), threading.Event(), threading.Event()
    module = importlib.import_module("swarmcache.writeback.copy")
    copy_files = module.copy_files

    def copy_slowly(*arguments: Any, on_progress: Any, **options: Any) -> Any:
        def hold_up(progress: object) -> None:
            writing.set()
            check_cancelled.wait(DEADLINE_S)

        try:
            return list(copy_files(*arguments, on_progress=hold_up, **options))
        finally:
            ended.set()

    monkeypatch.setattr(module, "copy_files", copy_slowly)
    task = asyncio.create_task(async_client.cp(source, tmp_path / "server" / "target"))
    assert await asyncio.to_thread(writing.wait, DEADLINE_S)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    check_cancelled.set()
    assert await asyncio.to_thread(ended.wait, DEADLINE_S)

    assert list((tmp_path / "server").iterdir()) == []


async def test_cancelling_a_task_cancels_its_request(tmp_path: Path) -> None:
    (tmp_path / "run").mkdir(mode=0o700)
    first, second = small_files(tmp_path, 2)
    caching = caching_in(tmp_path / "cache")
    asked, check_cancelled = threading.Event(), threading.Event()

    def answer(request: Asked) -> Iterable[DaemonAnswer | bytes]:
        if request.path == bytes(first):
            asked.set()
            check_cancelled.wait(DEADLINE_S)
        return caching(request)

    before = open_descriptors()
    with ScriptedDaemon(tmp_path / "run", answer) as daemon:
        async with aio.Client(bytes(daemon.path)) as client, asyncio.timeout(DEADLINE_S):
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.2):
                    await client.get(first)
            assert await asyncio.to_thread(asked.wait, DEADLINE_S)
            check_cancelled.set()
            answer_for_second = await client.get(second, strict=True)
        assert text_of(answer_for_second) == "file-1"
    assert not opened_since(before)


async def test_cancelling_a_task_cancels_its_directory_request(tmp_path: Path) -> None:
    """Otherwise the program could not exit until all files had arrived."""
    (tmp_path / "run").mkdir(mode=0o700)
    (tmp_path / "tree").mkdir()
    asked, over = threading.Event(), threading.Event()

    def session(_):
        asked.set()
        while not over.wait(0.01):
            yield Tick({}, "")

    with ScriptedDaemon(tmp_path / "run", caching_in(tmp_path / "cache")) as daemon:
        daemon.session = session
        async with aio.Client(bytes(daemon.path)) as client:
            task = asyncio.create_task(client.get(tmp_path / "tree"))
            assert await asyncio.to_thread(asked.wait, DEADLINE_S)
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
            try:
                wait_until(lambda: not daemon.open_connections, 10, "the end of the request")
            finally:
                over.set()


def test_a_client_serves_one_event_loop_after_another(node: LocalNode, tmp_path: Path) -> None:
    (file,) = small_files(tmp_path, 1)
    client = aio.Client(bytes(node.socket))

    first = asyncio.run(client.get(file))
    assert asyncio.run(client.get(file)) == first and first.cached
    asyncio.run(client.close())


# --- documentation -------------------------------------------------------------------------------


def example(file: str, heading: str, directory: Path) -> types.CodeType:
    """Return the code of a documentation section, with its paths moved below this directory."""
    section = (PACKAGE_PARENT / file).read_text().partition(f"## {heading}\n")[2]
    code = section.partition("\n## ")[0].split("```python\n")[1].partition("```")[0]
    code = code.replace("/nfs/", f"{directory}/nfs/")
    compiled: types.CodeType = compile(code, file, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    return compiled


@pytest.mark.usefixtures("daemon_of_all")
def test_the_example_of_a_training_runs(
    node: LocalNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("corpus", "results"):
        (tmp_path / "nfs" / name).mkdir(parents=True)
    for name in ("a", "b"):
        (tmp_path / "nfs" / "corpus" / f"{name}.hdf").write_text(name)
    monkeypatch.chdir(tmp_path)
    seen = []

    def train(paths: list[str]) -> None:
        assert all(Path(path).is_relative_to(node.cache_dir) for path in paths)
        seen.append([Path(path).read_text() for path in paths])
        (tmp_path / "model.pt").write_text(f"after {len(seen)} epochs")
        signal.raise_signal(signal.SIGUSR1)
        assert result.read_text() == f"after {len(seen)} epochs"

    result = tmp_path / "nfs" / "results" / "model.pt"
    former = signal.getsignal(signal.SIGUSR1)
    try:
        eval(
            example("docs/guides/training.md", "Fetch data from Python", tmp_path), {"train": train}
        )
    finally:
        signal.signal(signal.SIGUSR1, former)
    assert seen == [["a"], ["b"]]


@pytest.mark.slow
async def test_the_example_of_the_api_page_runs(
    node: LocalNode,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """Only the paths are changed."""
    for name in ("corpus", "results"):
        (tmp_path / "nfs" / name).mkdir(parents=True)
    for name in ("train", "dev", "a", "b"):
        (tmp_path / "nfs" / "corpus" / f"{name}.hdf").write_text(name)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SWARMCACHE_SOCKET", str(node.socket))
    (tmp_path / "result.hdf").write_text("result")
    names: dict[str, object] = {}

    await eval(example("docs/reference/python-api.md", "Example", tmp_path), names)

    assert str(names["path"]).startswith(str(node.cache_dir)) and names["data"] == b"dev"
    assert text_of(tmp_path / "nfs" / "results" / "result.hdf") == "result"
    said = capsys.readouterr().out
    assert "True True  0\n" in said and str(names["path"]) in said
