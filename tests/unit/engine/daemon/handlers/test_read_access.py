"""A file server that fails or hangs does not take read access away."""

from __future__ import annotations

import asyncio
import errno
import os
import threading
from contextlib import closing
from types import SimpleNamespace

import pytest

from swarmcache.engine.daemon.credentials import Credentials
from swarmcache.engine.daemon.handlers import read_access
from swarmcache.engine.daemon.handlers.read_access import ReadAccess
from swarmcache.system.service.executor import BulkheadPool
from tests.support.users import ANN


def test_only_a_denial_is_lost_access(monkeypatch: pytest.MonkeyPatch) -> None:
    responds, hung_paths, real_open = threading.Event(), [], os.open

    def open_source(path: bytes | str, *arguments: int, **options: int) -> int:
        if not os.fsencode(path).startswith(b"/server-"):
            return real_open(path, *arguments, **options)
        _, _, fault, _ = os.fsdecode(path).split("/")
        if fault == "hangs":
            hung_paths.append(path)
            responds.wait()
        raise OSError(getattr(errno, fault, errno.EACCES), "from the file server")

    monkeypatch.setattr(os, "open", open_source)
    threads = BulkheadPool("examine", 16, 8)
    context = SimpleNamespace(
        threads=SimpleNamespace(examine=threads),
        examiner=SimpleNamespace(mount_point=lambda path: path.split(b"/")[1]),
    )
    access = ReadAccess(context, SimpleNamespace(credentials=Credentials(6001, 6001)))
    faults = (b"EACCES", b"EIO", b"ESTALE", b"ENOENT", b"ENOTCONN", b"EPERM")
    try:
        failing = [b"/server-a/%s/file" % fault for fault in faults]
        monkeypatch.setattr(read_access, "OPEN_MAX_S", 60.0)
        assert asyncio.run(access.denied(failing)) == {failing[0]}
        monkeypatch.setattr(read_access, "OPEN_MAX_S", 0.05)
        assert not asyncio.run(access.denied([b"/server-b/hangs/%d" % n for n in range(100)]))
        assert len(hung_paths) <= read_access.OPENS_MAX
    finally:
        responds.set()
        threads.close()


def test_checks_ahead_overlap_and_count_once(monkeypatch: pytest.MonkeyPatch) -> None:
    paths = [b"/allowed", b"/denied"]
    together = threading.Barrier(len(paths), timeout=60)
    threads = BulkheadPool("examine", 16, 8)
    context = SimpleNamespace(
        threads=SimpleNamespace(examine=threads),
        examiner=SimpleNamespace(mount_point=lambda path: b"/"),
    )
    access = ReadAccess(context, SimpleNamespace(credentials=Credentials(6001, 6001)))

    def refuses(path: bytes, _: Credentials) -> bool:
        together.wait()
        return path == b"/denied"

    try:
        monkeypatch.setattr(read_access, "OPEN_MAX_S", 60.0)
        monkeypatch.setattr(read_access, "_refuses", refuses)
        asyncio.run(access.check_ahead(paths))

        monkeypatch.setattr(read_access, "_refuses", lambda *_: True)
        assert asyncio.run(access.denied(paths)) == {b"/denied"}
        assert asyncio.run(access.denied(paths)) == set(paths)
    finally:
        threads.close()


@pytest.mark.parametrize("position", range(2 * read_access.OPENS_MAX + 1))
@pytest.mark.parametrize("uid", [0, ANN])
async def test_each_path_is_checked_ahead_except_for_root(monkeypatch, position, uid):
    paths = [b"/nfs/%d" % number for number in range(2 * read_access.OPENS_MAX + 1)]
    monkeypatch.setattr(read_access, "OPEN_MAX_S", 60.0)
    monkeypatch.setattr(read_access, "_refuses", lambda path, _: path == paths[position])

    with closing(BulkheadPool("examine", 16, 8)) as threads:
        context = SimpleNamespace(
            threads=SimpleNamespace(examine=threads),
            examiner=SimpleNamespace(mount_point=lambda path: b"/nfs"),
        )
        access = ReadAccess(context, SimpleNamespace(credentials=Credentials(uid, uid)))
        await access.check_ahead(paths)
        monkeypatch.setattr(read_access, "_refuses", None)  # no path is opened twice
        denied = [path for path in paths if await access.denied([path])]

    assert denied == ([paths[position]] if uid else [])
