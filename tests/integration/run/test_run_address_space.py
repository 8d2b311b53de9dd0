"""``run`` under ``ulimit -v``."""

import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

# 64 helpers at once, and then the address space in MiB.
THREADS = """
import mmap, threading
from swarmcache.system.side_by_side import _helpers_max
from swarmcache.system.service.process_setup import set_up_process
set_up_process()
for _ in range(_helpers_max()):
    threading.Thread(target=threading.Event().wait, daemon=True).start()
pages = int(open("/proc/self/statm").read().split()[0])
print(threading.active_count() - 1, pages * mmap.PAGESIZE >> 20)
"""


def limited(limit_mib, *arguments):
    """Run Python as Grid Engine does with ``h_vmem``, which is the stack's limit too."""
    script = f'ulimit -v {limit_mib << 10}; ulimit -s {limit_mib << 10}; exec "$@"'
    environ = {"PATH": os.defpath, "SWARMCACHE_CACHE__MIN_FREE": "0"}
    command = ["sh", "-c", script, "sh", sys.executable, *arguments]
    return subprocess.run(command, env=environ, capture_output=True, text=True, check=True)


def run_job(limit_mib, tmp_path):
    (tmp_path / "file").write_text("data")
    options = [f"--cache-dir={tmp_path}", f"--data=F={tmp_path}/file"]
    job = ["sh", "-c", 'realpath "$F"; ulimit -v; env | grep -i malloc; exit 0']
    return limited(limit_mib, "-m", "swarmcache", "run", *options, "--", *job)


def test_all_helper_threads_fit_into_little_address_space():
    threads, size_mib = map(int, limited(2048, "-c", THREADS).stdout.split())

    assert threads == 64
    assert size_mib < 512


def test_a_job_gets_its_copy_and_inherits_no_setting(tmp_path):
    done = run_job(1024, tmp_path)

    path, limit_kib = done.stdout.splitlines()
    assert "/swarmcache-view-" in path, done.stderr
    assert limit_kib == str(1024 << 10)


@pytest.mark.usefixtures("user_namespaces")
def test_with_too_little_a_job_gets_the_original_and_is_told_the_limit(tmp_path):
    done = run_job(400, tmp_path)

    assert done.stdout.splitlines()[0].endswith(f"/original-0/mounted{tmp_path}/file")
    assert done.stderr.count("limited to 400 MiB (ulimit -v") == 1
