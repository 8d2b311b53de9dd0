"""The directories of killed swarms; see also tests/cluster/slurm/test_run_killed.py."""

import errno
import os
import pwd
import random
import signal
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from swarmcache.run import reports
from swarmcache.run.logic import protocol as messages
from swarmcache.run.workspace import leftovers
from swarmcache.run.workspace.directories import stable_directory
from swarmcache.values.locations import swarm_prefix
from testbed.box import wait_until
from tests.support.run.workspaces import PREFIX, left_in
from tests.support.users import ANN


def never_needed(_):
    return False


def sweep(parent, swarm=""):
    with ExitStack() as locks:
        leftovers.remove(leftovers.seize([parent], locks, never_needed, swarm))


def test_only_what_no_job_has_locked_or_is_about_to_lock_is_removed(tmp_path):
    left_in(tmp_path, "left")
    (new := tmp_path / f"{PREFIX}new").mkdir()
    (old := tmp_path / f"{PREFIX}old").mkdir()
    (kept := tmp_path / f"swarmcache-{os.geteuid()}-kept").mkdir()
    (kept / "file").touch()
    (link := tmp_path / f"{PREFIX}link").symlink_to(kept)
    with ExitStack() as job:
        used = stable_directory(tmp_path, ".cache", "swarm", job)
        for path in (used, old, kept):
            os.utime(path, (0, 0))

        sweep(tmp_path)

        assert set(tmp_path.iterdir()) == {used, new, kept, link}
        assert (kept / "file").exists()


def test_a_stable_name_is_free_before_its_leftover_is_removed(tmp_path):
    left = left_in(tmp_path, "stable0.cache")

    with ExitStack() as locks, ExitStack() as job:
        (seized,) = leftovers.seize([tmp_path], locks, never_needed)

        assert stable_directory(tmp_path, ".cache", "swarm", job) == left
        assert (seized / "file").exists()
        assert leftovers.seize([tmp_path], locks, never_needed) == []


def test_a_leftover_that_cannot_be_renamed_on_a_full_disk_is_removed(tmp_path, monkeypatch):
    def full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    left_in(tmp_path, "stable0.cache")
    monkeypatch.setattr(Path, "rename", full)

    sweep(tmp_path)

    assert os.listdir(tmp_path) == []


def test_a_job_that_cannot_fork_leaves_the_removal_to_the_next_one(tmp_path, monkeypatch):
    def at_the_process_limit():
        raise OSError(errno.EAGAIN, "Resource temporarily unavailable")

    left_in(tmp_path, "stable0.cache")
    monkeypatch.setattr(os, "fork", at_the_process_limit)

    with ExitStack() as job:
        leftovers.remove_in_background([tmp_path], f"{PREFIX}7-ab", never_needed, job)
        sweep(tmp_path)

    assert os.listdir(tmp_path) == []


def test_the_coordinator_hears_that_the_removal_advances(tmp_path, monkeypatch, capfdbinary):
    """Otherwise it ends the agent two minutes after a short job."""
    left_in(tmp_path, "stable0.cache")
    monkeypatch.setattr(reports, "ALIVE_S", 0.0)

    with ExitStack() as job:
        leftovers.remove_in_background([tmp_path], f"{PREFIX}7-ab", never_needed, job)

    assert messages.encode(messages.Leaving()) in capfdbinary.readouterr().out
    assert os.listdir(tmp_path) == []


def test_a_removal_that_is_killed_keeps_the_link_to_the_rest(tmp_path, monkeypatch):
    sockets, base, remove_tree = tmp_path / "sockets", tmp_path / "base", leftovers.remove_tree
    (left_in(sockets, "7-ab") / leftovers.CACHE_BASE_LINK).symlink_to(base)
    left_in(base, "stable0.cache")

    def killed_at_the_cache(path, *arguments):
        if path.parent == base:
            raise KeyboardInterrupt
        remove_tree(path, *arguments)

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(leftovers, "remove_tree", killed_at_the_cache)
        sweep(sockets)
    sweep(sockets)

    assert os.listdir(sockets) == os.listdir(base) == []


def test_a_place_that_another_node_of_the_swarm_uses_is_left_alone(tmp_path):
    """On a shared file system of an unknown type, that node's locks do not show."""
    sockets, base = tmp_path / "sockets", tmp_path / "base"
    (left_in(sockets, "6-cd") / leftovers.CACHE_BASE_LINK).symlink_to(base)
    others = {left_in(base, "7-ab.cache"), left_in(base, "stable0.cache")}

    sweep(sockets, f"{PREFIX}7-ab")

    assert (os.listdir(sockets), set(base.iterdir())) == ([], others)


def test_jobs_that_start_and_end_together_never_remove_each_others_directories(tmp_path):
    def run_jobs(seed):
        rng = random.Random(seed)
        for number in range(100):
            if rng.random() < 0.2:
                left_in(tmp_path / "made", f"{seed}-{number}").rename(
                    tmp_path / f"{PREFIX}{seed}-{number}"
                )
            with ExitStack() as job:
                sweep(tmp_path)
                file = stable_directory(tmp_path, ".cache", "swarm", job) / "file"
                file.write_text(str(seed))
                sweep(tmp_path)
                assert file.read_text() == str(seed)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(run_jobs, range(4)))

    assert os.listdir(tmp_path) == ["made"]


# --- the Slurm epilog -----------------------------------------------------------------------------


@pytest.fixture
def sockets():
    """Like /var/tmp. Other users cannot reach pytest's directories."""
    with tempfile.TemporaryDirectory() as directory:
        os.chmod(directory, 0o1777)
        yield Path(directory)


def epilog(sockets, uid, patch=""):
    """Run it as slurmd does: wait for the end of its output, and kill its process group."""
    program = (
        "import os, sys\n"
        "from swarmcache.run.workspace import leftovers, places, slurm_epilog\n"
        f"places.SWARMS_DIRS = [{str(sockets)!r}]\n{patch}\nsys.exit(slurm_epilog.main())"
    )
    with subprocess.Popen(
        [sys.executable, "-c", program],
        env={"SLURM_JOB_UID": str(uid)},
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as process:
        _, stderr = process.communicate(timeout=30)
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
    assert process.returncode == 0
    return stderr


def test_a_long_removal_outlives_the_epilog(sockets, tmp_path):
    left_in(sockets, "stable0.cache")
    os.mkfifo(go := tmp_path / "go")
    patch = (
        "slurm_epilog.WAIT_MAX_S, remove = 0.1, leftovers.remove\n"
        f"leftovers.remove = lambda seized: (open({str(go)!r}).close(), remove(seized))"
    )

    assert "continues in the background" in epilog(sockets, os.geteuid(), patch)

    assert os.listdir(sockets)
    with open(go, "r+b", buffering=0):
        wait_until(lambda: not os.listdir(sockets), 30, "the removal")


@pytest.mark.parametrize("uid", ["", "x", "-1"])
def test_an_epilog_without_a_user_says_so_and_succeeds(sockets, uid):
    assert "SLURM_JOB_UID is no user id" in epilog(sockets, uid)


def test_the_epilog_looks_up_only_a_user_who_has_left_something(sockets):
    assert epilog(sockets, ANN) == ""

    (sockets / f"{swarm_prefix(ANN)}7-ab").mkdir()

    assert f"cannot remove the files of uid {ANN}: " in epilog(sockets, ANN)


@pytest.mark.as_root
def test_the_epilog_removes_only_what_the_user_could(sockets):
    uid = pwd.getpwnam("daemon").pw_uid
    left_in(sockets, "own", uid)
    roots = left_in(sockets, "of-root", 0).rename(sockets / f"{swarm_prefix(uid)}of-root")
    mixed = left_in(sockets, "mixed", uid)
    (mixed / "of-root").mkdir()
    (mixed / "of-root/file").touch()

    assert epilog(sockets, uid) == ""

    files = {path.parent.name for path in sockets.rglob("file")}
    assert files == {roots.name, "of-root"}
