"""A pack has the content that its files had at the scan, or is refused."""

import math
import os
from contextlib import closing
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from swarmcache.directories.client import packs
from swarmcache.directories.client.root import Root
from swarmcache.engine.client.workers import Workers
from swarmcache.errors import LeaseExpired, SourceChanged
from swarmcache.system.workers import pool
from tests.support.descriptors import has_open
from tests.support.directories.snapshots import entry_of

FILES = 5
PER_TASK = 3
CONTENT = b"0" + b"11" + b"222" + b"3333" + b"44444"


@pytest.fixture
def entries(tmp_path):
    for number in range(FILES):
        (tmp_path / str(number)).write_text(str(number) * (number + 1))
    return [entry_of(path) for path in sorted(tmp_path.iterdir())]


@pytest.fixture
def nfs4(monkeypatch):
    monkeypatch.setattr(packs, "nfs_options", lambda _: [b"vers=4.2"])


@pytest.fixture(params=["local", "nfs4"])
def file_system(request):
    if request.param == "nfs4":
        request.getfixturevalue("nfs4")


def read(directory, pack, gate=lambda: math.inf, step=lambda: None):
    with closing(Workers(1)) as workers:
        return bytes(packs.read_pack(Root(bytes(directory)), pack, workers, PER_TASK, gate, step))


def test_a_pack_joins_its_files_also_those_behind_links(tmp_path, entries, file_system):
    entries[1] = replace(entries[1], name=b"link", source=bytes(tmp_path / "1"), inode=0)

    assert read(tmp_path, packs.PackReading(entries)) == CONTENT
    assert not has_open(*tmp_path.iterdir())


@pytest.mark.parametrize("position", range(FILES))
def test_a_file_that_differs_from_the_scan_is_named(tmp_path, entries, file_system, position):
    for mark in ("size_bytes", "mtime_ns", "ctime_ns", "inode"):
        scanned = list(entries)
        scanned[position] = replace(entries[position], **{mark: 99})

        with pytest.raises(SourceChanged, match=f"'{position}' in it changed"):
            read(tmp_path, packs.PackReading(scanned))


@pytest.mark.parametrize("position", range(FILES))
def test_on_nfs4_the_server_confirms_each_file_after_the_read(
    tmp_path, entries, nfs4, monkeypatch, position
):
    def learn_of_change(name, _directory_fd):
        if name == entries[position].name:
            (tmp_path / str(position)).write_text("rewritten")

    monkeypatch.setattr(packs, "refresh_attributes", learn_of_change)

    with pytest.raises(SourceChanged, match=f"'{position}' in it changed"):
        read(tmp_path, packs.PackReading(entries))


def test_on_nfs4_the_confirmation_needs_the_slot_too(tmp_path, entries, nfs4):
    pack = packs.PackReading(entries)

    def gate():
        if not pack.unread:
            raise LeaseExpired("the slot has ended")
        return math.inf

    with pytest.raises(LeaseExpired):
        read(tmp_path, pack, gate)


def test_a_pack_reports_its_progress(tmp_path, entries):
    pack, unread = packs.PackReading(entries), []

    read(tmp_path, pack, step=lambda: unread.append(len(pack.unread)))

    assert {FILES - PER_TASK, 0} <= set(unread)


@pytest.mark.parametrize("position", range(FILES))
def test_a_pack_waits_for_the_clock_tick_of_its_newest_file(
    tmp_path, entries, monkeypatch, position
):
    now_ns, waits_s = 1_700_000_001 * 10**9, []  # on a file server with whole seconds
    clock = SimpleNamespace(time_ns=lambda: now_ns, sleep=waits_s.append)
    monkeypatch.setattr(packs, "time", clock)
    scanned = [replace(entry, ctime_ns=10**9) for entry in entries]
    scanned[position] = replace(entries[position], ctime_ns=now_ns)

    with pytest.raises(SourceChanged):  # since these times are made up
        read(tmp_path, packs.PackReading(scanned))

    assert sum(waits_s) >= 1


@pytest.mark.parametrize("position", range(FILES))
def test_a_write_during_the_read_of_any_file_is_noticed(
    tmp_path, entries, file_system, monkeypatch, position
):
    readv, path = os.readv, tmp_path / str(position)

    def read_after_write(fd, buffers):
        if os.path.samestat(os.fstat(fd), path.stat()):
            path.write_text("rewritten")
        return readv(fd, buffers)

    monkeypatch.setattr(os, "readv", read_after_write)
    monkeypatch.setattr(pool, "THREAD_SLICE_S", 0)  # as with a slow server: one file per slice

    with pytest.raises(SourceChanged, match=f"'{position}' in it changed"):
        read(tmp_path, packs.PackReading(entries))
