"""The cache of `run --keep-cache` across several jobs, and between them."""

import json
import os
import subprocess
from contextlib import ExitStack, closing

import pytest

from swarmcache.engine.client import local_socket
from swarmcache.errors import DaemonUnavailable, LocalError
from swarmcache.run.workspace import directories, kept_cache, owners, places
from swarmcache.tools.status.command import View
from swarmcache.tools.status.tables import Limits, status_lines
from tests.support.disk_helpers import change_index, make_old, open_cache
from tests.support.run.jobs import SWARMCACHE, pack, run
from tests.support.trees import write

pytestmark = pytest.mark.slow


@pytest.fixture
def kept(tmp_path):
    write(tmp_path, {"set/a": "a" * 100, "set/b": "b" * 200, "model": "weights"})
    return tmp_path / "cache" / places.kept_name()


def job(directory, *options, command=("true",), **variables):
    """Run a job that keeps its cache, and return its messages."""
    done = run(directory, "--keep-cache", *options, "--", *command, **variables)
    assert done.returncode == 0, done.stderr
    return done.stderr


def figures(file_server_bytes, cache_bytes):
    return f"got {file_server_bytes} B from the file server, 0 B from peers and {cache_bytes} B"


def outside_a_job(directory, *words, **variables):
    environ = {"SWARMCACHE_SOCKET": f"{directory}/no-daemon", **variables}
    environ["SWARMCACHE_RUN__CACHE_DIR"] = f"{directory}/cache"
    command = [SWARMCACHE, *words]
    return subprocess.run(
        command, env=environ, cwd=directory, capture_output=True, text=True, check=False
    )


def listed(directory, **variables):
    done = outside_a_job(directory, "ls", "-d", "--json", "--sort=path", **variables)
    assert done.returncode == 0, done.stderr
    return [os.path.basename(row["path"]) for row in json.loads(done.stdout)]


def test_ls_and_rm_work_between_jobs_and_evict_nothing(tmp_path, kept):
    job(tmp_path, "--prefetch=set", "--prefetch=model")

    assert listed(tmp_path, SWARMCACHE_CACHE__MAX_USAGE="1B") == ["model", "set"]
    removal = outside_a_job(tmp_path, "rm", "model")
    assert removal.returncode == 0 and str(kept) in removal.stderr
    assert listed(tmp_path) == ["set"]
    assert "no daemon answers" in outside_a_job(tmp_path, "ls", "--socket=missing").stderr
    assert figures(7, 300) in job(tmp_path, "--prefetch=set", "--prefetch=model")


def test_status_shows_a_kept_cache_unless_a_daemon_is_expected(tmp_path, kept, monkeypatch):
    job(tmp_path, "--prefetch=set")
    monkeypatch.delenv("SWARMCACHE_SOCKET", raising=False)
    monkeypatch.setenv("SWARMCACHE_DAEMON__SOCKET", f"{tmp_path}/daemon.sock")
    monkeypatch.setenv("SWARMCACHE_RUN__CACHE_DIR", str(kept.parent))
    monkeypatch.setattr(local_socket, "SWARMS_DIRS", ())

    def no_tracker(no_daemon, *_):
        raise no_daemon

    monkeypatch.setattr("swarmcache.tools.status.head_node.ask_tracker_instead", no_tracker)
    view = View(None, None, statistics=False, everything=False)

    status = view.query()

    assert (status["node"], status["kept_cache"]["disk"]["file_count"] >= 2) == (None, True)
    assert str(kept) in str(list(status_lines(status, Limits(1000))))
    (tmp_path / "daemon.sock").touch()
    with pytest.raises(DaemonUnavailable):
        view.query()


def test_a_job_waits_for_an_inspection_and_then_excludes_the_next(kept, monkeypatch):
    kept.mkdir(0o700, parents=True)
    with ExitStack() as inspection, ExitStack() as stack:
        inspection.enter_context(kept_cache.inspecting(kept))
        monkeypatch.setattr(kept_cache.time, "sleep", lambda _: inspection.close())

        kept_cache.wait_for_inspection(kept)

        assert directories._take_over(kept, "job", owners.needed_by_jobs("job"), stack)
        with pytest.raises(LocalError, match="is in use"), kept_cache.inspecting(kept):
            pass


def test_the_report_adds_up_after_an_update_and_for_an_unpacked_archive(tmp_path, kept):
    pack(tmp_path)
    job(tmp_path, "--prefetch=set", "--extract=I=images.tar")
    write(tmp_path, {"set/a": "c" * 100})

    assert figures(100, 200) in job(tmp_path, "--prefetch=set")
    assert figures(7, 300) in job(tmp_path, command=["swarmcache", "get", "set", "model"])
    assert "0 B from peers and 10.0 KiB from the cache" in job(tmp_path, "--extract=I=images.tar")


def test_a_job_leaves_no_former_version_of_its_archive(tmp_path, kept):
    for _ in range(2):
        pack(tmp_path)
        job(tmp_path, "--extract=I=images.tar")

    assert listed(tmp_path) == ["images.tar"] * 2  # the archive, and what was unpacked


def test_a_job_uses_its_expired_input_and_removes_the_other_expired_copies(tmp_path, kept):
    write(tmp_path, {"unused": "x"})
    job(tmp_path, "--prefetch=model", "--prefetch=unused")
    change_index(kept / "files", "UPDATE clock SET steady_since_s = 0")
    with closing(open_cache(kept / "files")) as cache:
        replicas = [entry.replica for page in cache.index.entries() for entry in page]
    make_old(kept / "files", *replicas, age_s=15 * 86_400)

    assert figures(0, 7) in job(tmp_path, "--prefetch=model")
    assert listed(tmp_path) == ["model"]


def test_a_change_from_before_a_job_is_saved_but_not_blamed_on_it(tmp_path, kept):
    job(tmp_path, "--prefetch=set")
    (copy,) = kept.rglob("a")
    copy.write_text("damaged")

    said = job(tmp_path, "--prefetch=set")

    assert "before this job" in said and "the job wrote" not in said
    assert [path.read_text() for path in tmp_path.glob("swarmcache-saved-*/**/a")] == ["damaged"]


def test_small_files_stay_when_jobs_begin_to_share_them(tmp_path, kept):
    job(tmp_path, "--data=S=set")

    said = job(tmp_path, "--share=s", "--interface=lo", "--data=S=set", HOME=str(tmp_path))

    assert figures(0, 300) in said
    assert not any(copy.stat().st_mode & 0o222 for copy in kept.rglob("[ab]"))
