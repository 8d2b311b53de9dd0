"""The daemon changes only the caller's views, and removes only those that no job needs."""

import fcntl
import math
import os
import subprocess
from pathlib import Path

import pytest

from swarmcache.directories.views.daemon.handler import change_view
from swarmcache.engine.wire.local import LinkIntoView, ResetView
from swarmcache.errors import CacheDirUnusable
from tests.support.directories.cached_trees import ME, open_cache

__all__ = ["open_cache"]  # fixture


def send(cache, request, path):
    change_view(cache, ME, request([bytes(path)]))


def make_view(cache, tmp_path, owner):
    view = tmp_path / "cache/me/swarmcache-view-0"
    send(cache, ResetView, view)
    (tmp_path / "originals").mkdir()
    (tmp_path / "originals/file").touch()
    (view / "neighbour").symlink_to(tmp_path / "originals")
    lock = Path(f"{view}.lock")
    lock.write_text(owner)
    os.utime(lock, (100, 100))
    return view, lock


def stays(cache, view, newest_s=math.inf):
    cache.disks.all[0].views.remove_unused(newest_s)
    return view.exists()


def test_a_released_view_goes_without_what_it_links_to(open_cache, tmp_path):
    view, _ = make_view(open_cache(), tmp_path, owner="")

    assert not stays(open_cache(killed=True), view, newest_s=0)
    assert (tmp_path / "originals/file").exists()


def test_the_hidden_view_that_a_job_of_0_14_0_has_left_goes_too(open_cache, tmp_path):
    view, lock = make_view(open_cache(), tmp_path, owner="/var/tmp/of-a-killed-job.paths")
    hidden, _ = (each.rename(each.with_name(f".{each.name}")) for each in (view, lock))

    assert not stays(open_cache(killed=True), hidden)


def test_the_view_of_a_killed_agent_stays_while_its_job_may_run(open_cache, tmp_path):
    cache = open_cache()
    links = f"{tmp_path}/swarmcache-job.paths"
    view, lock = make_view(cache, tmp_path, owner=links)

    with open(lock) as agent:
        fcntl.flock(agent, fcntl.LOCK_SH)
        assert stays(cache, view)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(["sh", "-c", "echo; read _", f"{links}/file"], **pipes) as job:
        job.stdout.readline()
        assert stays(cache, view)
    assert stays(cache, view, newest_s=99)
    assert not stays(cache, view)


@pytest.mark.parametrize("request_type", [ResetView, LinkIntoView])
@pytest.mark.parametrize(
    "path", ["me/data", "other/swarmcache-view-0", "me/swarmcache-view-0/../../other/file"]
)
def test_a_path_outside_the_callers_views_is_refused(request_type, path, open_cache, tmp_path):
    with pytest.raises(CacheDirUnusable, match="none of your views"):
        send(open_cache(), request_type, tmp_path / "cache" / path)
