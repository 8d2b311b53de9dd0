"""A segment is readable only if the user can open each of its files at the source."""

import asyncio
import errno
import os
from types import SimpleNamespace

import pytest

from swarmcache.directories.daemon import permits
from swarmcache.directories.daemon.permits import FILES_PER_CALL, AccessCheck
from swarmcache.engine.daemon.credentials import Credentials
from swarmcache.errors import SourceFailed
from tests.support.descriptors import has_open
from tests.support.directories.snapshots import entry_of

FILES = 2 * FILES_PER_CALL + 1


class Slot:
    """A slot that ends after five opens, and comes back when it is awaited."""

    opens_left = 0
    has_progressed = False

    async def wait(self):
        self.opens_left = 5

    def is_valid(self):
        return self.opens_left > 0

    def note_progress(self):
        self.has_progressed = True


class Source:
    """A directory with two segments. ``errors`` and ``mounts`` describe its exceptional paths."""

    def __init__(self, top):
        top.mkdir()
        self.top, self.slot = top, Slot()
        self.errors, self.mounts, self.opened = {}, {}, []
        self.paths = [top / str(number) for number in range(2 * FILES)]
        for path in self.paths:
            path.touch()
        self.entries = list(map(entry_of, self.paths))

    def open(self, path, flags):
        """Like a file server, it checks the rights only when a file is opened for reading."""
        if not flags & os.O_PATH:
            assert self.slot.is_valid()
            self.slot.opens_left -= 1
            self.opened.append(os.readlink(path))
            if error := self.errors.get(self.opened[-1]):
                raise OSError(error, os.strerror(error))
        return os.open(path, flags)

    async def readable(self, groups=()):
        async def run(_uid, _mount, function, *arguments):
            return function(*arguments)

        context = SimpleNamespace(
            examiner=SimpleNamespace(mount_point=lambda path: self.mounts.get(path, b"/")),
            threads=SimpleNamespace(examine=SimpleNamespace(run=run)),
        )
        user = Credentials(os.geteuid(), os.getegid(), (*os.getgroups(), *groups))
        halves = (self.entries[:FILES], self.entries[FILES:])
        segments = {index: SimpleNamespace(entries=half.copy) for index, half in enumerate(halves)}
        return await AccessCheck(context, bytes(self.top), user, self.slot).readable(segments)


@pytest.fixture
def source(tmp_path, monkeypatch):
    source = Source(tmp_path / "source")
    monkeypatch.setattr(permits, "os", SimpleNamespace(**vars(os) | {"open": source.open}))
    return source


async def test_each_file_is_opened_once_and_within_the_slot(source):
    assert await source.readable() == {0, 1}
    assert sorted(source.opened) == sorted(map(bytes, source.paths))
    assert source.slot.has_progressed
    assert not has_open(*source.paths)


async def test_a_denied_file_at_any_position_refuses_just_its_segment(source):
    for position, path in enumerate(source.paths):
        source.errors = {bytes(path): errno.EACCES}

        assert await source.readable() == {0, 1} - {position // FILES}, position


async def test_a_file_that_differs_from_the_scan_is_refused(source):
    source.paths[-1].write_text("changed")

    assert await source.readable() == {0}


async def test_a_file_on_another_mount_is_refused(source):
    source.mounts[bytes(source.paths[-1])] = b"/other"

    assert await source.readable() == {0}


async def test_files_on_an_unknown_mount_are_refused(source):
    source.mounts = dict.fromkeys(map(bytes, [source.top, *source.paths]))

    assert await source.readable() == set()


async def test_files_that_a_link_leads_to_are_refused(source, tmp_path):
    source.top.symlink_to(source.top.rename(tmp_path / "moved"))

    assert await source.readable() == set()


async def test_a_special_file_is_not_opened(source):
    source.paths[-1].unlink()
    os.mkfifo(source.paths[-1])

    assert await source.readable() == {0}
    assert bytes(source.paths[-1]) not in source.opened


async def test_a_failure_of_the_file_server_is_no_verdict(source):
    source.errors[bytes(source.paths[-1])] = errno.EIO

    with pytest.raises(SourceFailed, match="cannot open"):
        await source.readable()


async def test_a_daemon_that_cannot_take_the_users_rights_opens_nothing(source):
    with pytest.raises(SourceFailed, match="user's rights"):
        await source.readable(groups=[54321])

    assert source.opened == []


async def test_a_refused_segment_costs_no_further_open(source):
    source.errors = dict.fromkeys(map(bytes, source.paths), errno.EACCES)

    assert await source.readable() == set()
    assert len(source.opened) == 2


async def test_a_failed_check_stops_all_its_workers(source):
    workers = []

    async def fail_in_first_worker():
        workers.append(asyncio.current_task())
        if len(workers) == 1:
            raise SourceFailed("no slot")
        await asyncio.Event().wait()

    source.slot.wait = fail_in_first_worker
    with pytest.raises(SourceFailed):
        await source.readable()

    assert {worker.cancelling() for worker in workers[1:]} == {1}
