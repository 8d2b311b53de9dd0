"""Only a cache that outlives its job is synced."""

import subprocess
import sys

import pytest

from tests.support.run.jobs import run
from tests.support.tools import installed

pytestmark = pytest.mark.slow

# Notes each sync with the path of its descriptor. SQLite's own calls are among them.
SPY = r"""
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>
static int note(const char *call, int fd) {
    char link[64], path[4096] = "";
    sprintf(link, "/proc/self/fd/%d", fd);
    FILE *log = fopen(getenv("SYNC_LOG"), "a");
    if (readlink(link, path, sizeof path - 1) > 0) fprintf(log, "%s %s\n", call, path);
    return fclose(log);
}
int fsync(int fd) { return note("fsync", fd); }
int fdatasync(int fd) { return note("fsync", fd); }
int syncfs(int fd) { return note("syncfs", fd); }
"""
# Ends when the daemon has marked the directory as complete, which follows its sync.
JOB = """
import glob, time
from swarmcache.store.records.table import read_records
[cache] = glob.glob("cache/*/files")
while not any(record.complete for record in read_records(cache)):
    time.sleep(0.05)
"""


@pytest.fixture
def syncs(tmp_path):
    """Runs a job with the given options, and returns the syncs within its cache."""
    installed("cc")
    spy, log = tmp_path / "spy.so", tmp_path / "syncs"
    subprocess.run(
        ["cc", "-shared", "-fPIC", "-xc", "-", "-o", spy], input=SPY.encode(), check=True
    )
    log.touch()
    (tmp_path / "data").mkdir()
    (tmp_path / "data/small").write_text("small")
    (tmp_path / "data/large").write_bytes(bytes(2 << 20))

    def of_job(*options):
        words = [*options, "--data=D=data", "--", sys.executable, "-c", JOB]
        state = str(tmp_path / "state")  # without a meeting place, a job shares nothing
        done = run(tmp_path, *words, LD_PRELOAD=str(spy), SYNC_LOG=str(log), XDG_STATE_HOME=state)
        assert done.returncode == 0, done.stderr
        return [line for line in log.read_text().splitlines() if f" {tmp_path}/cache" in line]

    return of_job


def test_a_cache_that_ends_with_its_job_is_never_synced(syncs):
    assert syncs() == []


@pytest.mark.parametrize("option", ["--keep-cache", "--share=name"])
def test_a_cache_that_may_outlive_its_job_is_synced(syncs, option):
    calls = syncs(option)

    assert any(call.startswith("syncfs") for call in calls)
    for part in ("/objects/", "/trees/", "/index.sqlite-wal"):
        assert any(part in call for call in calls), part
