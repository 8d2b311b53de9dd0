"""A crash or power cut at any moment of ``cp`` leaves whole files, and no marker without its data.

See ``crash_states`` for what a disk may keep. A state that has lost nothing is that after SIGKILL.
"""

import os
import stat
import threading
import time
from random import Random

import pytest

from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.values.locations import COPY_PREFIX
from swarmcache.writeback.copy import copy_files
from swarmcache.writeback.source_changes import MARKER_MAX_BYTES
from tests.support.crash_states import Disk, Mark, Recorder, loose
from tests.support.watched_disk import watched

DATA = {name: name.encode() * (MARKER_MAX_BYTES + 1) for name in "abc"}
# In the order of writing. The last is a marker by its position, and "done" by its size.
FILES = {**DATA, "done": b"d" * MARKER_MAX_BYTES, "index": b"i" * (MARKER_MAX_BYTES + 1)}
MARKERS = ["done", "index"]


class ThreadRecorder(Recorder):
    """Records one call at a time. Syncs are slow, so that a thread that fails to wait overtakes."""

    _lock = threading.RLock()

    def call(self, name, arguments, keywords, do):
        if name == "fsync":
            is_directory = stat.S_ISDIR(os.fstat(arguments[0]).st_mode)
            time.sleep(0.05 if is_directory else 0.005)
        with self._lock:
            return super().call(name, arguments, keywords, do)


def visible_files(disk, directory):
    files = {}
    for name, node in disk.entries.get(directory, directory.entries).items():
        if name.startswith(COPY_PREFIX):
            continue
        files |= visible_files(disk, node) if node.is_directory else {name: disk.content(node)}
    return files


@pytest.mark.slow
@pytest.mark.usefixtures("overlapping")
@pytest.mark.parametrize("form", ["list", "new directory", "existing directory"])
def test_results_are_whole_durable_and_before_their_markers(tmp_path, form):
    local, remote = tmp_path / "local", tmp_path / "remote"
    local.mkdir()
    remote.mkdir()
    for second, (name, content) in enumerate(FILES.items()):
        (local / name).write_bytes(content)
        os.utime(local / name, (second, second))
    sources = [local] if form == "new directory" else [local / name for name in FILES]

    recorder = ThreadRecorder(remote)
    client = BaseClient(b"/nonexistent/daemon.sock")
    with watched(recorder):
        for outcome in copy_files(
            client, map(bytes, sources), bytes(remote), recursive=form != "list"
        ):
            assert not outcome.error
            recorder.mark(os.path.basename(outcome.source).decode())
    recorder.close()

    names = list(FILES)
    for state in set(loose(recorder, Random(0))):
        files = visible_files(Disk.after(recorder.top, recorder.records, state), recorder.top)
        reported = {
            each.what for each in recorder.records[: state.length] if isinstance(each, Mark)
        }

        assert files.items() <= FILES.items()
        assert reported <= files.keys()
        for marker in files.keys() & MARKERS:
            assert set(names[: names.index(marker)]) <= files.keys()
