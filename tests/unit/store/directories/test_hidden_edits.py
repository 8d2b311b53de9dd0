"""An edit that keeps a file's size and mtime is rescued, and nothing else is taken for one."""

import os
import time
from contextlib import closing
from pathlib import Path

import pytest

from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire.snapshot import Entry, Kind
from swarmcache.store.cache_directory.repairs import EditedByJob
from swarmcache.store.directories.editor import rescued_path
from swarmcache.system import clock
from tests.support.disk_helpers import CHUNK_BYTES, ME, a_file, open_cache, publish

VERSION, DATA = a_file(CHUNK_BYTES)
EDITED = DATA[::-1]


@pytest.fixture
def cache(tmp_path):
    with closing(open_cache(tmp_path / "cache")) as cache:
        yield cache


@pytest.fixture
def copy(cache):
    return Path(publish(cache, VERSION, DATA)[ME.uid])


def overwrite(path, content):
    before_ns = path.lstat().st_ctime_ns
    while path.stat().st_ctime_ns == before_ns:
        path.chmod(0o644)
    path.write_bytes(content)
    os.utime(path, ns=(0, VERSION.mtime_ns))


def rescued(cache):
    path = Path(os.fsdecode(cache.store.tree.path(ME, rescued_path(VERSION.path))))
    return os.path.lexists(path) and path.read_bytes()


@pytest.mark.parametrize(
    "case", ["edit", "same", "size", "mtime", "link", "missing", "replica", "reboot", "other user"]
)
def test_only_a_file_of_the_user_with_other_content_is_rescued(cache, copy, monkeypatch, case):
    if case != "replica":
        copy.unlink()
        copy.touch()
    overwrite(copy, {"same": DATA, "size": EDITED + b"1"}.get(case, EDITED))
    size_bytes = len(DATA)

    if case == "mtime":
        os.utime(copy)
    elif case in ("link", "missing"):
        copy.rename(copy.with_name("moved"))
    if case == "link":
        copy.symlink_to("moved")
        os.utime(copy, ns=(0, VERSION.mtime_ns), follow_symlinks=False)
        size_bytes = len("moved")

    entry = Entry(b"name", Kind.FILE, size_bytes, VERSION.mtime_ns)
    with cache.editor.files(ME) as files, monkeypatch.context() as patch:
        if case == "reboot":
            patch.setattr(clock, "booted_ns", lambda: time.time_ns() + 10**9)
        elif case == "other user":
            files.user = User(ME.uid + 1, ME.name)
        cache.editor.rescue_hidden_edit(files, VERSION.path, entry, lambda: DATA)

    assert rescued(cache) == (EDITED if case == "edit" else False)


@pytest.mark.parametrize("is_of_a_job", [True, False])
def test_a_wrong_chunk_is_an_edit_only_in_a_copy_that_the_job_has_touched(cache, copy, is_of_a_job):
    cache.store.objects.editable_since_ns = 0 if is_of_a_job else None
    overwrite(copy, EDITED)
    with cache.store.lock:
        assert cache.store.checked(VERSION.version_id) is None

    with closing(cache.downloads.begin(VERSION, CHUNK_BYTES)) as partial:
        if is_of_a_job:
            with pytest.raises(EditedByJob):
                list(partial.recover())
        else:
            assert not list(partial.recover())

    assert rescued(cache) == (EDITED if is_of_a_job else False)
    assert not cache.store.touched


@pytest.mark.parametrize("is_readable", [True, False])
def test_a_touched_copy_without_a_wrong_chunk_is_no_edit(cache, copy, monkeypatch, is_readable):
    cache.store.objects.editable_since_ns = 0
    overwrite(copy, DATA)
    with cache.store.lock:
        assert cache.store.checked(VERSION.version_id) is None

    with closing(cache.downloads.begin(VERSION, CHUNK_BYTES)) as partial:
        if not is_readable:
            monkeypatch.setattr(partial, "_digest", lambda _: None)
        assert len(list(partial.recover())) == is_readable

    assert not rescued(cache)
