"""Writes through fsspec that fail, are interrupted or are left open. No daemon is needed."""

import asyncio
import bz2
import errno
import gc
import gzip
import io
import os
import resource
import subprocess
import sys
import tempfile
import zipfile
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, closing, contextmanager
from pathlib import Path

import fsspec
import pytest

from swarmcache import CopyFailed
from swarmcache.engine.client import threads as calls
from swarmcache.tools.fsspec import SwarmcacheFileSystem, source_files
from tests.support.local_daemons import PACKAGE_PARENT


@pytest.fixture
def fs(tmp_path, monkeypatch):
    """Afterwards, no temporary file may be left."""
    (tmp_path / "spool").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "spool"))
    yield SwarmcacheFileSystem(socket_path=str(tmp_path / "no.sock"))
    assert os.listdir(tmp_path / "spool") == []


@pytest.fixture
def path(tmp_path):
    (tmp_path / "server").mkdir()
    (tmp_path / "server/file").write_bytes(b"old")
    return tmp_path / "server/file"


def by_url(fs, path, mode, **options):
    return fsspec.open(f"swarmcache://{path}", mode, **options, **fs.storage_options)


@contextmanager
def in_a_stack(fs, path):
    with ExitStack() as stack:
        yield stack.enter_context(by_url(fs, path, "wb"))


@contextmanager
def in_a_generator(fs, path):
    file = fs.open(path, "wb")
    try:
        yield file
    finally:
        file.close()


def unzip(data):
    return zipfile.ZipFile(io.BytesIO(data)).read("file")


# How to open, and how to decode the result.
WAYS = {
    "binary": (lambda fs, path: fs.open(path, "wb"), bytes),
    "text": (lambda fs, path: fs.open(path, "w"), bytes),
    "gzip": (lambda fs, path: fs.open(path, "wb", compression="gzip"), gzip.decompress),
    "bz2 text": (lambda fs, path: fs.open(path, "wt", compression="bz2"), bz2.decompress),
    "zip": (lambda fs, path: fs.open(path, "wb", compression="zip"), unzip),
    "URL": (lambda fs, path: by_url(fs, path, "wb"), bytes),
    "URL, opened": (lambda fs, path: by_url(fs, path, "w").open(), bytes),
    "URL, gzip": (lambda fs, path: by_url(fs, path, "w", compression="gzip"), gzip.decompress),
    "own wrapper": (lambda fs, path: io.TextIOWrapper(fs.open(path, "wb")), bytes),
    "closing": (lambda fs, path: closing(fs.open(path, "wb")), bytes),
    "stack": (in_a_stack, bytes),
    "generator": (in_a_generator, bytes),
}
each_way = pytest.mark.parametrize("way", WAYS)


def write(file, text="new"):
    file.write(text if isinstance(file, io.TextIOBase) else text.encode())


@each_way
def test_a_file_is_published_when_its_block_ends(fs, path, way):
    opener, decode = WAYS[way]

    with opener(fs, path) as file:
        write(file)
        file.flush()
        assert path.read_bytes() == b"old"

    assert decode(path.read_bytes()) == b"new"


@each_way
@pytest.mark.parametrize("error", [KeyError, SystemExit])
def test_an_exception_publishes_nothing(fs, path, way, error, caplog):
    with pytest.raises(error), WAYS[way][0](fs, path) as file:
        write(file)
        raise error
    del file

    assert path.read_bytes() == b"old"
    assert caplog.messages == [
        f"swarmcache: '{path}' was not written: its block ended with {error.__name__}"
    ]


@each_way
def test_a_failed_copy_raises_in_the_caller(fs, path, way, monkeypatch):
    def full(*_):
        raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))

    monkeypatch.setattr(os, "fsync", full)

    with pytest.raises(CopyFailed, match="quota") as raised, WAYS[way][0](fs, path) as file:
        write(file)

    assert isinstance(raised.value, OSError)
    assert (path.read_bytes(), os.listdir(path.parent)) == (b"old", ["file"])


def test_a_file_is_published_while_an_exception_is_handled(fs, path):
    class Checkpoint(ExitStack):
        def __exit__(self, *_):
            with by_url(fs, path, "w") as file:
                write(file, "saved")

    with pytest.raises(KeyError), Checkpoint():
        raise KeyError
    assert path.read_bytes() == b"saved"

    write(file := fs.open(path, "w"))
    try:
        next(iter([]))
    except StopIteration:
        file.close()
    assert path.read_bytes() == b"new"


@each_way
def test_an_exception_in_an_async_block_publishes_nothing(fs, path, way, caplog):
    async def fail():
        async with AsyncExitStack() as stack:
            write(stack.enter_context(WAYS[way][0](fs, path)))
            stack.push_async_callback(asyncio.sleep, 0)
            raise KeyError

    with pytest.raises(KeyError):
        asyncio.run(fail())

    assert path.read_bytes() == b"old"
    assert "its block ended with KeyError" in caplog.text


def test_a_cancellation_that_becomes_another_exception_publishes_nothing(fs, path):
    @asynccontextmanager
    async def opened():
        file = fs.open(path, "wb")
        try:
            async with asyncio.timeout(0):
                yield file
        finally:
            file.close()

    async def wait():
        async with opened() as file:
            write(file)
            await asyncio.Event().wait()

    with pytest.raises(TimeoutError):
        asyncio.run(wait())

    assert path.read_bytes() == b"old"


def test_a_failing_block_on_one_line_publishes_nothing(fs, path):
    # fmt: off
    with pytest.raises(KeyError), by_url(fs, path, "w") as file: write(file), {}[0]  # noqa: E701
    # fmt: on

    assert path.read_bytes() == b"old"


@each_way
def test_except_and_finally_clauses_can_write_and_close_files(fs, path, way):
    opener, decode = WAYS[way]

    def fail():
        with opener(fs, path) as file:
            write(file, "half")
            raise KeyError

    def work():
        earlier = (stack := ExitStack()).enter_context(opener(fs, path))
        try:
            fail()
        except KeyError:
            with opener(fs, path) as file:
                write(file)
            with pytest.raises(KeyError):
                fail()
            assert decode(path.read_bytes()) == b"new"
            raise
        finally:
            write(earlier, "last")
            stack.close()

    with pytest.raises(KeyError):
        work()

    assert decode(path.read_bytes()) == b"last"


def test_a_failed_write_that_is_ignored_fails_the_close(fs, path):
    file = fs.open(path, "wb")
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (10, limits[1]))
    try:
        with pytest.raises(OSError, match="too large"):
            file.write(bytes(1 << 20))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)

    with pytest.raises(OSError, match="too large"):
        file.close()
    assert path.read_bytes() == b"old"


@pytest.mark.parametrize("mode", ["wb", "ab", "w"])
def test_a_full_device_raises_through_a_compressor(fs, mode):
    with (
        pytest.raises(OSError, match="No space"),
        fs.open("/dev/full", mode, None, None, "gzip") as f,
    ):
        write(f)


def test_missing_rights_raise_when_the_file_is_opened(fs, path, monkeypatch):
    monkeypatch.setattr(os, "access", lambda name, *_, **__: name != str(path.parent))

    with pytest.raises(PermissionError):
        fs.open(path, "wb")


def test_a_read_only_file_can_be_put_twice(fs, path, tmp_path):
    for data in b"first", b"second":
        (source := tmp_path / data.decode()).write_bytes(data)
        source.chmod(0o444)
        fs.put_file(source, path)

    assert path.read_bytes() == b"second"


def test_an_unknown_encoding_leaves_the_destination(fs, path):
    with pytest.raises(LookupError):
        fs.open(path, "w", encoding="unknown", compression="gzip")

    assert path.read_bytes() == b"old"


def test_one_of_two_exclusive_writers_wins(fs, path, monkeypatch):
    path.unlink()
    cp = fs.client.cp

    def cp_and_lose(*args, **options):
        cp(*args, **options)
        path.write_bytes(b"first")

    monkeypatch.setattr(fs.client, "cp", cp_and_lose)

    with pytest.raises(FileExistsError), fs.open(path, "xb") as file:
        write(file)
    assert (path.read_bytes(), os.listdir(path.parent)) == (b"first", ["file"])


@pytest.mark.parametrize("way", ["binary", "text", "gzip", "URL, opened"])
def test_a_dropped_file_is_published_or_its_failure_logged(fs, path, way, caplog):
    opener, decode = WAYS[way]
    write(opener(fs, path))
    assert decode(path.read_bytes()) == b"new"

    write(file := opener(fs, path))
    path.unlink()
    path.parent.rmdir()
    del file
    assert "which was left open" in caplog.text


@pytest.mark.parametrize("way", ["binary", "bz2 text", "URL, opened", "own wrapper"])
def test_a_dropped_file_in_a_reference_cycle_is_complete(fs, path, way):
    opener, decode = WAYS[way]
    gc.freeze()  # so that the collection is quick
    try:
        cycle = [opener(fs, path)]
        cycle.append(cycle)
        write(cycle[0])
        del cycle
        gc.collect()
    finally:
        gc.unfreeze()

    assert decode(path.read_bytes()) == b"new"


def test_a_dropped_file_that_is_empty_replaces_nothing(fs, path, caplog):
    fs.open(path, "wb")

    assert path.read_bytes() == b"old"
    assert "never closed" in caplog.text


@pytest.mark.slow
def test_a_transaction_defers_appends_and_compressed_files(fs, path):
    with fs.transaction:
        with fs.open(path, "a") as file:
            write(file)
        unclosed = fs.open(f"{path}.gz", "w", compression="gzip")
        write(unclosed)
        with pytest.raises(KeyError), fs.open(f"{path}.failed", "w"):
            raise KeyError
        with path.open("a") as other:
            write(other, " other ")
        assert os.listdir(path.parent) == ["file"]

    assert path.read_bytes() == b"old other new"
    assert gzip.decompress(Path(f"{path}.gz").read_bytes()) == b"new"
    assert sorted(os.listdir(path.parent)) == ["file", "file.gz"]


def test_a_failed_commit_raises_and_ends_the_transaction(fs, path):
    with pytest.raises(IsADirectoryError), fs.transaction:
        fs.pipe({f"{path}.blocked": b"new", str(path): b"new"})
        os.mkdir(f"{path}.blocked")
    assert path.read_bytes() == b"old"

    fs.pipe(str(path), b"later")
    assert path.read_bytes() == b"later"


def test_an_append_is_not_repeated_after_a_timeout(path, monkeypatch):
    append = source_files.TimedFile._write

    def late(*args):
        append(*args)
        raise calls.TimedOut("late")

    monkeypatch.setattr(source_files.TimedFile, "_write", late)
    fs = SwarmcacheFileSystem(timeout_s=600)
    write(file := fs.open(path, "ab"))

    with pytest.raises(calls.TimedOut):
        file.flush()
    with pytest.raises(OSError, match="an earlier write timed out"):
        file.close()
    assert path.read_bytes() == b"oldnew"


def test_a_forked_child_neither_publishes_nor_removes_its_parents_file(fs, path):
    with fs.open(path, "wb") as file:
        write(file, "ne")
        file.flush()
        if (child := os.fork()) == 0:
            try:
                write(file, "w")
                file.close()
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        assert path.read_bytes() == b"old"

    assert path.read_bytes() == b"new"


LEFT_OPEN = """
import atexit, gzip, multiprocessing, sys, threading
atexit.register(lambda: files[0].write(b" and last"))
import fsspec
from swarmcache.tools.fsspec import SwarmcacheFileSystem

fs = SwarmcacheFileSystem(socket_path="no.sock", timeout_s=600)
files = []

def leave_open(name):
    url = lambda suffix, **more: fsspec.open(
        f"swarmcache://{name}.{suffix}", "w", **more, **fs.storage_options).open()
    binary = [fs.open(f"{name}.bin", "wb"), fs.open(f"{name}.log", "ab"),
              gzip.open(fs.open(f"{name}.own.gz", "wb"), "wb"),
              fs.open(f"{name}.deferred", "wb", autocommit=False)]
    text = [fs.open(f"{name}.gz", "w", compression="gzip"), url("txt"),
            url("url.gz", compression="gzip")]
    for file in binary + text:
        file.write(name if file in text else name.encode())
    files.extend(binary + text)

def never_done():
    with fs.open("unfinished", "wb") as file:
        file.write(b"half")
        begun.set()
        threading.Event().wait()

def fail():
    file = fs.open("failed", "wb")
    file.write(b"half")
    raise KeyError

leave_open("main")
for work in fail, lambda: leave_open("worker"):
    worker = multiprocessing.get_context("fork").Process(target=work)
    worker.start()
    worker.join()
begun = threading.Event()
threading.Thread(target=never_done, daemon=True).start()
begun.wait()
if sys.argv[1] == "raises":
    raise KeyError
"""


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["returns", "raises"])
def test_files_that_are_open_at_exit_are_written_unless_the_program_fails(fs, path, ending):
    path.unlink()
    environment = {**os.environ, "PYTHONPATH": str(PACKAGE_PARENT), "TMPDIR": tempfile.gettempdir()}
    command = [sys.executable, "-c", LEFT_OPEN, ending]

    ended = subprocess.run(
        command, check=False, cwd=path.parent, env=environment, capture_output=True, text=True
    )

    suffixes = ["bin", "log", "own.gz", "gz", "txt", "url.gz"]
    expected = {f"worker.{each}": b"worker" for each in suffixes} | {"main.log": b"main"}
    if ending == "returns":
        expected |= {f"main.{each}": b"main" for each in suffixes} | {"main.bin": b"main and last"}
    found = {
        each.name: (gzip.decompress if each.suffix == ".gz" else bytes)(each.read_bytes())
        for each in path.parent.iterdir()
    }
    assert (ended.returncode, found) == (ending == "raises", expected), ended.stderr
    assert "unfinished' was not written" in ended.stderr
    assert "Exception ignored" not in ended.stderr


def test_a_finished_file_may_outlive_the_modules_at_exit(tmp_path, monkeypatch):
    files = fsspec.filesystem("swarmcache", socket_path=str(tmp_path / "no.sock"))
    with files.open(str(tmp_path / "file"), "wb") as file:
        file.write(b"data")
    # Python clears the globals at exit.
    monkeypatch.setattr("swarmcache.tools.fsspec.writers._after_wrappers", None)

    file.__del__()

    assert (tmp_path / "file").read_bytes() == b"data"


@pytest.mark.parametrize("timeout_s", [None, 30])
def test_two_updates_of_one_file_both_arrive(tmp_path, path, timeout_s):
    fs = SwarmcacheFileSystem(socket_path=str(tmp_path / "no.sock"), timeout_s=timeout_s)

    with fs.open(path, "r+b") as first, fs.open(path, "r+b") as second:
        first.write(b"A")
        second.seek(2)
        second.write(b"B")

    assert path.read_bytes() == b"AlB"
