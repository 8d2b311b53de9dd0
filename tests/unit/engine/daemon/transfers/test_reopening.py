"""A download opens its source again on the file systems that need it."""

import os

import pytest

from swarmcache.engine.daemon.sources import reader
from swarmcache.engine.logic.node import events
from swarmcache.system.files.mount_table import MountEntry
from tests.support.engine.daemon.driven_downloads import OfFile, bench

__all__ = ["bench"]  # fixture


@pytest.mark.parametrize(("fs_type", "count"), [("beegfs", 1), ("gpfs", 1), ("nfs4", 0)])
async def test_the_file_system_decides_on_a_second_open(bench, monkeypatch, fs_type, count):
    download = await OfFile(bench).begin()
    opened, real_open = [], os.open

    def note_open(path, *arguments, **options):
        opened.append(os.path.realpath(os.fsencode(path)))
        return real_open(path, *arguments, **options)

    monkeypatch.setattr(reader, "find_mount", lambda *_: MountEntry(b"/", fs_type, "server"))
    monkeypatch.setattr(reader, "MEMBER_MAX_BYTES", 0)
    monkeypatch.setattr(os, "open", note_open)

    assert isinstance(await download.read(), events.RangeReadDone)
    assert opened.count(download.version.path) == count
