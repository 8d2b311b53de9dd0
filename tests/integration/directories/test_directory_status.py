"""``status`` gives a directory one total."""

import re
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from swarmcache import Client
from swarmcache.engine.wire.snapshot import PACKED_FILE_MAX_BYTES
from swarmcache.tools.status.tables import Limits, status_lines
from testbed.box import wait_until
from tests.support.local_daemons import PACKAGE_PARENT, LocalDaemons
from tests.support.trees import put

LARGE = PACKED_FILE_MAX_BYTES + 1
# The read of the file "z" waits while the file "pause" exists.
DAEMON = """
import os, sys, time
sys.path.insert(0, {parent!r})
from swarmcache.engine.daemon.sources import reader as source_reader

def pausing(fd, *arguments, pread=source_reader._pread):
    while os.readlink(f"/proc/self/fd/{{fd}}").endswith("/z") and os.path.exists({pause!r}):
        time.sleep(0.02)
    return pread(fd, *arguments)

source_reader._pread = pausing
from swarmcache.cli import main
sys.exit(main())
"""


def cache_line(client):
    return list(status_lines(client.status(), Limits(200)))[1].text


@pytest.mark.slow
def test_two_tasks_get_one_total_of_the_packs_and_large_files(tmp_path):
    source, pause = tmp_path / "sources/model", put(tmp_path / "pause")
    for name, size_bytes in {"a": LARGE, "config": 100, "sub/vocab": 5, "z": 2 * LARGE}.items():
        put(source / name, size_bytes)
    settings = f'[file_servers.nfs]\npaths = ["{tmp_path}/sources"]\n'
    command = [sys.executable, "-c", DAEMON.format(parent=str(PACKAGE_PARENT), pause=str(pause))]

    def paused():
        node = client.status()["node"]
        totals, parts = node["directory_downloads"], node["downloads"]
        return len(parts) == 1 and totals[0]["done_bytes"] == LARGE + 105 and (totals, parts)

    with LocalDaemons(tmp_path) as daemons, ThreadPoolExecutor() as tasks:
        daemons.start_tracker(settings)
        node = daemons.start_daemon("node", settings, command=command)
        with Client(node.socket) as client:
            copies = [tasks.submit(client.get, source, strict=True) for _ in range(2)]
            try:
                (total,), (part,) = wait_until(paused, 30, "all but the last file")
                during = cache_line(client)
            finally:
                pause.unlink()
            assert copies[0].result() == copies[1].result()
            assert client.status()["node"]["directory_downloads"] == []
            after = cache_line(client)

    # The snapshot of a directory counts as a file.
    pattern = r"Cache: 2 files, (\S+) .iB, and (\S+) .iB for unfinished downloads; disk: .*"
    assert (found := re.fullmatch(pattern, during)) and float(found[1]) < float(found[2]), during
    assert re.fullmatch(r"Cache: 5 files, \S+ .iB; disk: .*", after)
    assert (total["path"], total["files"], total["size_bytes"]) == (str(source), 4, 3 * LARGE + 105)
    assert (total["from_file_server_bytes"], total["from_peers_bytes"]) == (LARGE + 105, 0)
    assert (part["path"], total["version_ids"]) == (f"{source}/z", [part["version_id"]])
