"""Small files that are requested one by one share batches, and each call keeps its own outcome."""

import asyncio
import os
import threading
from collections import Counter
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from time import monotonic, sleep

import pytest

import swarmcache
from swarmcache import aio
from swarmcache.engine.client import small_batches, stream_requests, streaming
from swarmcache.engine.client.files.exchanges import CLOCK_TICK_MAX_NS
from swarmcache.engine.client.files.source import open_source
from swarmcache.engine.client.local_socket import Connection
from swarmcache.engine.client.threads import POLL_S
from swarmcache.store.room.space import UNCOUNTED_MAX_BYTES
from swarmcache.tools.fsspec import SwarmcacheFileSystem, recent
from testbed.box import wait_until
from tests.support.fuse_server import FuseServer
from tests.support.hung_paths import HungPaths
from tests.support.local_daemons import PATIENCE_S, LocalDaemons

pytestmark = pytest.mark.slow
MIB = 1 << 20


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with LocalDaemons(tmp_path_factory.mktemp("node")) as local:
        local.start_tracker()
        yield local.start_daemon()


@pytest.fixture
def client(node):
    with swarmcache.Client(node.socket) as client:
        yield client


@pytest.fixture
async def tasks_client(node):
    async with aio.Client(node.socket) as client:
        yield client


@pytest.fixture
def patient(monkeypatch):
    """No batch counts as slow, whatever the load."""
    for module in (small_batches, stream_requests, streaming):
        monkeypatch.setattr(module, "PATIENCE_S", PATIENCE_S)


@pytest.fixture
def requests(monkeypatch, patient):
    """Counts the requests for one file, and the lookups."""
    counts, send = Counter(), Connection.send

    def counting(connection, line, *fds):
        counts.update(kind for kind in ("get", "look_up") if f'"{kind}"'.encode() in line)
        send(connection, line, *fds)

    monkeypatch.setattr(Connection, "send", counting)
    return counts


def make_files(directory, count, size_bytes=100):
    paths = [directory / f"file-{number:03}" for number in range(count)]
    for path in paths:
        path.write_bytes(os.urandom(size_bytes))
    return paths


def contents(paths):
    return [Path(path).read_bytes() for path in paths]


def rewrite(path):
    """Give a file new content with the same size, mode and mtime."""
    before = path.stat()

    def has_new_ctime():
        path.chmod(0o644), path.write_bytes(os.urandom(before.st_size)), path.chmod(before.st_mode)
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
        return path.stat().st_ctime_ns > before.st_ctime_ns

    wait_until(has_new_ctime, PATIENCE_S, "a tick of the clock")


# --- asyncio -------------------------------------------------------------------------------------


async def test_simultaneous_calls_share_lookups(tasks_client, tmp_path, requests):
    files = make_files(tmp_path, 400)

    copies = await asyncio.gather(*(tasks_client.get(file, strict=True) for file in files))

    assert contents(copies) == contents(files)
    assert requests == {"look_up": 3}
    await asyncio.sleep(0.01)
    assert not tasks_client._queues


async def test_small_files_do_not_share_a_lookup_with_larger_ones(tasks_client, tmp_path, requests):
    files = make_files(tmp_path, 24)
    for file in files[4:]:
        file.write_bytes(os.urandom(MIB + 1))

    copies = await asyncio.gather(*(tasks_client.get(file, strict=True) for file in files))

    assert contents(copies) == contents(files)
    assert requests == {"look_up": 2}


async def test_each_call_has_its_own_answer_or_error(tasks_client, tmp_path, patient):
    outdated, *files = make_files(tmp_path, 4)
    await tasks_client.get(outdated)
    rewrite(outdated)
    (large := tmp_path / "large").write_bytes(bytes(5 * MIB))
    (empty := tmp_path / "empty").touch()
    (directory := tmp_path / "directory").mkdir()
    files += [outdated, large, empty, files[0]]

    calls = [tasks_client.get(path, strict=True) for path in (tmp_path / "no", directory, *files)]
    error, of_directory, *copies = await asyncio.gather(*calls, return_exceptions=True)

    assert isinstance(error, swarmcache.SourceUnreadable)
    assert of_directory.cached and of_directory.endswith("directory")
    assert contents(copies) == contents(files)


async def test_a_cancelled_call_leaves_the_others_their_batch(tasks_client, tmp_path, requests):
    files = make_files(tmp_path, 4)
    first, *others = (asyncio.create_task(tasks_client.get(file)) for file in files)
    for _ in range(2):  # until the batch has begun
        await asyncio.sleep(0)

    first.cancel()

    assert contents(await asyncio.gather(*others)) == contents(files[1:])
    assert first.cancelled() and requests == {"look_up": 1}


async def test_a_file_whose_open_hangs_holds_up_no_other(tasks_client, tmp_path, monkeypatch):
    stuck, *files = make_files(tmp_path, 5)
    hung = HungPaths(stuck, monkeypatch.setattr)
    try:
        late, *others = (asyncio.create_task(tasks_client.get(file)) for file in (stuck, *files))
        copies = await asyncio.wait_for(asyncio.gather(*others), PATIENCE_S)
        assert all(copy.cached for copy in copies) and not late.done()
    finally:
        hung.answering.set()

    assert (await late).cached


@pytest.mark.parametrize("is_dissolved", [False, True])
async def test_a_call_does_not_rely_on_another_for_the_index_of_its_file(
    tasks_client, tmp_path, monkeypatch, patient, is_dissolved
):
    # A new copy beside the index would turn it into a link, if that call happened to end first.
    (tmp_path / "elsewhere").mkdir()
    index, *files = (tmp_path / name for name in ("s1.bam.bai", "s1.bam", "elsewhere/other"))
    index.write_bytes(b"old")
    copy_of_index = Path(await tasks_client.get(index))
    for path in (index, *files):
        path.write_bytes(b"the new one")
    if is_dissolved:  # after the daemon has fetched the files
        monkeypatch.setattr(small_batches.SiblingCheck, "run", fails_in_a_batch())

    abandoned, *calls = (asyncio.create_task(tasks_client.get(path)) for path in (index, *files))
    for _ in range(2):
        await asyncio.sleep(0)
    abandoned.cancel()
    await asyncio.gather(*calls)

    assert contents([copy_of_index]) == [b"the new one"]
    assert not await asyncio.to_thread(copy_of_index.is_symlink)


def fails_in_a_batch():
    run = small_batches.SiblingCheck.run

    def failing(check, answers):
        if answers and not check._request.paths:
            sleep(2 * CLOCK_TICK_MAX_NS / 1e9)  # the copies are older than the next requests
            raise OSError
        return run(check, answers)

    return failing


@pytest.fixture
def hung_read(tmp_path):
    """Files on a server that does not answer the read of the last one until the event is set."""
    answering = threading.Event()
    with FuseServer(tmp_path / "nfs", f"{tmp_path.name}:/export") as server:
        files = [server.put(f"file-{number}", os.urandom(100)) for number in range(6)]
        last = server.files[files[-1].name].number
        server.on_read = lambda read: read.inode == last and answering.wait()
        try:
            yield files, answering
        finally:
            answering.set()


@pytest.mark.box
async def test_the_others_do_not_wait_for_the_end_of_a_hung_read(tasks_client, hung_read):
    files, answering = hung_read

    *others, late = (asyncio.create_task(tasks_client.get(file)) for file in files)
    copies = await asyncio.wait_for(asyncio.gather(*others), PATIENCE_S)

    assert all(copy.cached for copy in copies) and not late.done()
    answering.set()
    assert (await late).cached


@pytest.fixture
def paused(tmp_path):
    """A server that answers no read until the event is set, and files on it."""
    answering = threading.Event()
    with FuseServer(tmp_path / "nfs", f"{tmp_path.name}:/export", direct_io=True) as server:
        files = [server.put(f"file-{number}", os.urandom(100)) for number in range(6)]
        server.on_read = lambda _: answering.wait()
        try:
            yield server, files, answering
        finally:
            answering.set()


@pytest.mark.box
@pytest.mark.parametrize("interface", ["aio", "iter_files"])
async def test_files_that_leave_their_batch_are_read_once(
    client, tasks_client, paused, requests, monkeypatch, interface
):
    server, files, answering = paused
    for module in (small_batches, stream_requests):
        monkeypatch.setattr(module, "PATIENCE_S", 0.2)  # less than between two progress reports

    if interface == "aio":
        copies = asyncio.gather(*(tasks_client.get(file, strict=True) for file in files))
    else:
        copies = asyncio.create_task(asyncio.to_thread(list, client.iter_files(files, strict=True)))
    count = len(files) if interface == "aio" else 1
    await asyncio.to_thread(wait_until, lambda: requests["get"] >= count, PATIENCE_S, "requests")
    await asyncio.sleep(3 * POLL_S)  # in which a cancellation would reach the daemon
    answering.set()

    assert len(await copies) == len(files)
    assert server.read_bytes == 100 * len(files)


async def test_a_hit_does_not_queue_behind_batches_that_wait(tasks_client, tmp_path, monkeypatch):
    *cold, cached = make_files(tmp_path, 3)
    await tasks_client.get(cached)
    answering = threading.Event()
    monkeypatch.setattr(small_batches, "OPEN_FILES_MAX", len(cold))
    # As in the wait for a slot, the daemon reports progress and sends no reply.
    monkeypatch.setattr(small_batches._LookUps, "advanced_s", property(lambda _: monotonic()))
    monkeypatch.setattr(small_batches._LookUps, "receive", lambda *_: answering.wait())

    waiting = asyncio.gather(*map(tasks_client.get, cold))
    await asyncio.sleep(0.01)
    try:
        assert (await asyncio.wait_for(tasks_client.get(cached), PATIENCE_S)).hit
        assert not waiting.done()
    finally:
        monkeypatch.undo()
        answering.set()

    assert contents(await waiting) == contents(cold)


# --- iter_files ----------------------------------------------------------------------------------


@pytest.mark.box
def test_an_iterator_does_not_wait_for_the_read_of_a_later_file(client, hung_read):
    files, answering = hung_read

    with client.iter_files(files, timeout_s=PATIENCE_S, strict=True) as copies:
        assert contents(next(copies) for _ in files[:-1]) == contents(files[:-1])
        answering.set()
        assert contents(copies) == contents(files[-1:])


@pytest.mark.parametrize("position", [10, stream_requests.BATCH_FILES_MAX])
def test_an_iterator_does_not_wait_for_a_file_beyond_ahead(client, tmp_path, monkeypatch, position):
    files = make_files(tmp_path, position + 4)
    hung = HungPaths(files[position], monkeypatch.setattr)

    with client.iter_files(files, ahead=2, timeout_s=PATIENCE_S, strict=True) as copies:
        try:
            first = contents(next(copies) for _ in range(position - 2))
            assert len(hung.stuck) == 1
        finally:
            hung.answering.set()

        assert first + contents(copies) == contents(files)


def test_an_iterator_requests_small_files_in_batches(client, tmp_path, requests):
    files = make_files(tmp_path, 3 * stream_requests.BATCH_FILES_MAX)

    assert contents(client.iter_files(files, strict=True)) == contents(files)
    assert requests == {"look_up": 3}


def test_an_iterator_reads_ahead_what_its_batch_does_not_bring(client, tmp_path, requests):
    files = make_files(tmp_path, 8)
    copy = Path(client.get_many(files)[3])
    rewrite(files[3]), rewrite(files[7])
    requests.clear()

    with client.iter_files(files, ahead=3, strict=True) as copies:
        next(copies)

        assert requests == {"look_up": 1, "get": 1}
        wait_until(lambda: has_copy_of(copy, files[3]), PATIENCE_S, "the changed file")
        assert contents(copies) == contents(files[1:])


def has_copy_of(copy, source):
    with suppress(FileNotFoundError):
        return not copy.is_symlink() and copy.read_bytes() == source.read_bytes()
    return False


def test_an_iterator_keeps_the_order_of_any_mixture(client, tmp_path):
    files = make_files(tmp_path, 12)
    files[3].write_bytes(bytes(MIB))
    files[6].write_bytes(b"")
    files[9].unlink(), files[9].symlink_to(files[0])
    files += [files[1], tmp_path / "missing", files[2], files[4]]

    copies = list(map(Path, client.iter_files(files)))

    assert [copy.name for copy in copies] == [file.name for file in files]
    assert [copy for copy in copies if copy in files] == [tmp_path / "missing"]


def test_an_iterator_looks_no_further_ahead_than_its_batches(client, tmp_path, requests):
    files = make_files(tmp_path, 20, stream_requests.FILE_MAX_BYTES)

    with client.iter_files(files, ahead=1) as copies:
        next(copies)

    assert requests == {"look_up": 2}


class ProgressBar:
    """Like ``tqdm``, it has the methods of a collection whatever it wraps."""

    def __init__(self, items):
        self._items = items

    def __iter__(self):
        yield from self._items

    def __len__(self):
        return 0

    def __contains__(self, item):
        return False


@pytest.mark.parametrize("wrap", [iter, ProgressBar])
def test_an_iterator_takes_only_ahead_names_from_a_generator(client, tmp_path, wrap):
    names = iter(make_files(tmp_path, 10))

    with client.iter_files(wrap(names), ahead=2) as copies:
        next(copies)
        assert len(list(names)) == 7


def test_an_iterator_reaches_the_names_that_are_appended_to_its_list(client, tmp_path):
    files = make_files(tmp_path, 12)
    names = files[:8]

    copies = client.iter_files(names, ahead=2, strict=True)
    first = contents([next(copies)])
    names += files[8:]

    assert first + contents(copies) == contents(files)
    names += files
    assert not list(copies)


@pytest.mark.parametrize("change", ["source", "copy", "removal"])
def test_a_file_of_a_batch_is_checked_when_it_is_reached(client, tmp_path, patient, change):
    files = make_files(tmp_path, 3)
    with client.iter_files(files, strict=True) as copies:
        copy = Path(next(copies)).with_name(files[1].name)
        for _ in range(2):  # until the clock of the file system has passed the batch's reply
            rewrite(files[0])

        copy.unlink() if change == "removal" else rewrite(copy if change == "copy" else files[1])

        assert contents(copies) == contents(files[1:])


@pytest.mark.parametrize("change", [None, "ctime", "mtime", "size", "link", "removal"])
def test_a_copy_is_untouched_only_as_the_file_that_the_daemon_has_found(tmp_path, change):
    original, copy = make_files(tmp_path, 2, size_bytes=8)
    if change == "size":
        copy.write_bytes(b"short")
    elif change == "link":
        copy.unlink(), copy.symlink_to("8 bytes.")
    os.utime(original, (1000, 1000))
    os.utime(copy, (1000, 1000 + (change == "mtime")), follow_symlinks=False)
    replied_ns = copy.lstat().st_ctime_ns - (change == "ctime")
    if change == "removal":
        copy.unlink()

    with closing(open_source(bytes(original))) as source:
        assert stream_requests._is_untouched(bytes(copy), source, replied_ns) == (change is None)


@pytest.fixture
def batch_of(client, patient):
    """Gives a function that requests files, and returns the batch and a getter of its answers."""
    with ExitStack() as stack:

        def request(files):
            sources = [stack.enter_context(closing(open_source(bytes(file)))) for file in files]
            batch = stream_requests.StreamBatch(client.connections, sources)
            for position in range(len(files)):
                stack.callback(batch.release, position)
            return batch, lambda: [
                batch.answer(n, each.real_path, each) for n, each in enumerate(sources)
            ]

        yield request


def test_a_batch_answers_only_between_its_reply_and_its_release(client, tmp_path, batch_of):
    files = make_files(tmp_path, 2)
    copies = client.get_many(files, strict=True)
    batch, answers = batch_of(files)
    assert answers() == [None, None]

    batch.wait(lambda: False)
    assert answers() == copies
    assert all(answer.cached and answer.hit for answer in answers())

    batch.release(0), batch.release(1)
    assert answers() == [None, None]


@pytest.mark.parametrize("why", ["disconnected", "forked"])
def test_a_batch_gives_no_copy_that_this_process_does_not_hold(
    tmp_path, batch_of, monkeypatch, why
):
    batch, answers = batch_of(make_files(tmp_path, 2))
    batch.wait(lambda: False)
    assert all(answers())

    with monkeypatch.context() as patch:
        if why == "forked":
            patch.setattr(batch, "_pid", os.getppid())
        else:
            batch.connection.hang_up()  # it then reads as if the daemon had ended

        assert answers() == [None, None]


@pytest.mark.parametrize("position", range(3))
@pytest.mark.parametrize("why", ["not brought", "unreadable"])
def test_a_batch_answers_for_all_but_an_unusable_copy(
    client, tmp_path, batch_of, monkeypatch, why, position
):
    files = make_files(tmp_path, 3)
    expected = client.get_many(files, strict=True)
    copy, expected[position] = os.fsencode(expected[position]), None
    if why == "not brought":
        rewrite(files[position])
    batch, answers = batch_of(files)
    batch.wait(lambda: False)

    if why == "unreadable":  # root can read any mode
        monkeypatch.setattr(os, "access", lambda path, _: path != copy)

    assert answers() == expected


def test_small_files_of_several_times_the_cache_are_all_cached(tmp_path):
    files = make_files(tmp_path, 100, 200_000)
    limit = f"[cache]\nmax_usage = {UNCOUNTED_MAX_BYTES + 6 * MIB}\nmin_free = 0\n"
    with LocalDaemons(tmp_path) as local:
        local.start_tracker()
        with swarmcache.Client(local.start_daemon("a", limit).socket) as client:
            assert contents(client.iter_files(files, strict=True)) == contents(files)

            (large := tmp_path / "large").write_bytes(bytes(4 * MIB))
            wait_until(lambda: client.get(large).cached, PATIENCE_S, "the room of those files")


# --- fsspec --------------------------------------------------------------------------------------


@pytest.fixture
def fs(node, monkeypatch):
    monkeypatch.setattr(recent, "KEPT_S", 3600.0)
    made = SwarmcacheFileSystem(str(node.socket), strict=True, skip_instance_cache=True)
    yield made
    made.client.close()


def test_the_ranges_of_one_file_share_an_answer(fs, tmp_path, requests, monkeypatch):
    (file,) = make_files(tmp_path, 1)

    ranges = [fs.cat_file(file, start, start + 1) for start in range(100)]

    assert b"".join(ranges) == file.read_bytes()
    assert requests["get"] < 5
    monkeypatch.setattr(recent, "KEPT_S", 0.0)
    requests.clear()
    assert fs.cat_file(file) and requests == {"get": 1}


@pytest.mark.parametrize("change", ["source", "link", "copy", "removal"])
def test_each_range_notices_a_change(fs, tmp_path, change):
    file, other = make_files(tmp_path, 2)
    (link := tmp_path / "link").symlink_to(file)
    for _ in range(3):
        with fs.open(link) as opened:
            copy = Path(opened.name).resolve()

    if change == "link":
        link.unlink(), link.symlink_to(other)
    elif change == "removal":
        copy.unlink()
    else:
        rewrite(copy if change == "copy" else file)

    assert fs.cat_file(link, 0, 100) == link.read_bytes()
