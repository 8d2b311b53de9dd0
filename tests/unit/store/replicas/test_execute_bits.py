"""A copy is executable exactly if its source is."""

import os
import shutil
import stat
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from swarmcache.chunks import FileVersion
from tests.support.disk_helpers import CHUNK_BYTES, ME, a_file, fill, open_cache, publish, recovered


def mode(path):
    return stat.S_IMODE(os.stat(path).st_mode)


def a_program():
    data = Path(shutil.which("sleep")).read_bytes()
    return FileVersion(b"/nfs/sleep", len(data), 1, executable=True), data


def test_a_hit_corrects_the_mode_of_an_earlier_copy_and_a_restart_keeps_it(root):
    version, data = a_file(100)
    cache = open_cache(root)
    path = publish(cache, version, data)[ME.uid]
    for executable, expected in [(True, 0o555), (None, 0o555), (False, 0o444)]:
        assert cache.lookups.lookup(replace(version, executable=executable), ME) == path
        assert mode(path) == expected
    assert cache.lookups.lookup_many([replace(version, executable=True)], ME) == [path]
    assert not cache.serving.take_damaged()
    cache.close()

    cache = open_cache(root)
    assert recovered(cache) == [version.version_id]
    assert mode(path) == 0o555
    cache.close()


def test_a_program_runs_during_an_upload_from_its_download(cache):
    version, data = a_program()
    partial = fill(cache.downloads.begin(version, CHUNK_BYTES), data)
    upload = cache.serving.open_source(version.version_id)
    path = partial.publish([ME])[ME.uid]
    assert subprocess.run([path, "0"], check=False).returncode == 0
    assert os.pread(upload.fd, 100, 0) == data[:100]
    upload.close()


@pytest.mark.parametrize("is_rewritten", [False, True])
def test_a_running_program_does_not_block_its_own_download(root, is_rewritten):
    version, data = a_program()
    cache = open_cache(root)
    path = publish(cache, version, data)[ME.uid]
    cache.close()  # not synced, so the next daemon does not trust the copy
    cache = open_cache(root)
    with subprocess.Popen([path, "60"]) as running:
        try:
            partial = cache.downloads.begin(version, CHUNK_BYTES)
            if is_rewritten:
                fill(partial, data)
            else:
                list(partial.recover())
                assert subprocess.run([path, "0"], check=False).returncode == 0
            assert partial.publish([ME])[ME.uid] == path
        finally:
            running.kill()
    assert (mode(path), Path(path).read_bytes()) == (0o555, data)
    cache.close()
