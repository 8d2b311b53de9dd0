"""What happens to the mounts of a running job."""

import subprocess
import sys
import venv

import pytest

from testbed.box import wait_until
from tests.support.run.jobs import pack, run
from tests.support.run.mounts import crowd, put, started, unmount

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("user_namespaces")]


def test_vanished_mounts_return_unless_their_originals_have_changed_which_is_reported(tmp_path):
    nfs = tmp_path / "nfs"
    put(nfs, "same", "edited", "hidden", "images/same/.singularity.d/a", "images/grown/part/a")
    put(nfs, "images/grown/.singularity.d/a")  # a container image is mounted whole
    names = ["same", "edited", "images/same", "images/grown"]
    mounted = f"cd nfs; for p in {' '.join(names)}; do mountpoint -q $p && printf '%s ' $p; done"

    with started(tmp_path, "--mount=nfs") as job:
        assert job.ask(mounted).split() == names
        put(nfs, "edited", "hidden", "images/grown/part/result")

        unmount(job, [nfs / name for name in names])

        wait_until(lambda: job.ask(mounted) == "same images/same", 100, "the mounts")
        said = job.end()

    assert f"{nfs}/edited, {nfs}/hidden changed on the file server while the job ran" in said


@pytest.mark.parametrize(("max_stale", "is_checked"), [("0", True), ("1h", False)])
def test_max_stale_skips_the_check_of_the_originals_at_the_end(tmp_path, max_stale, is_checked):
    put(tmp_path / "nfs", "edited")

    with started(tmp_path, "--mount=nfs", f"--max-stale={max_stale}") as job:
        assert job.ask("mountpoint -q nfs/edited; echo $?") == "0"
        put(tmp_path / "nfs", "edited", size=11)
        said = job.end()

    assert ("changed on the file server while the job ran" in said) == is_checked


def test_a_job_that_removes_its_cache_gets_the_mounted_originals_and_is_told_once(tmp_path):
    put(tmp_path / "nfs", "image/.singularity.d/a", "data/b")
    venv.create(tmp_path / "nfs/env", symlinks=True)
    inputs = ["--mount=nfs/image", "--data=D=nfs/data", "--env=nfs/env"]
    listing = "echo $(ls nfs/image/.singularity.d; ls $D)"

    with started(tmp_path, *inputs) as job:
        assert job.ask(listing) == "a b"

        job.ask("rm -rf cache/*")

        wait_until(lambda: job.ask(f"exec 2>&-; {listing}") == "a", 100, "the originals")
        wait_until(lambda: job.ask("ls $VIRTUAL_ENV/pyvenv.cfg"), 100, "the environment")
        job.ask("rm -rf $D/*")
        said = job.end()

    assert said.count("the job may have missed files") == 1
    assert (tmp_path / "nfs/data/b").exists()


def test_an_emptied_directory_is_read_only_but_for_the_originals_that_were_in_it(tmp_path):
    crowd(tmp_path / "nfs/train")
    put(tmp_path / "nfs", "results/old", "single")
    (tmp_path / "nfs/train/index.lock").touch()
    attempts = ["rm train/0.jpg", "touch train/new", "touch results/new", "rm single"]
    is_back = "test -e train/0.jpg -a ! -w train -a -w train/index.lock -a -w single && echo yes"

    with started(tmp_path, "--mount=nfs", "--exclude=results") as job:
        job.ask("rm -rf cache/* 2>&-")

        wait_until(lambda: job.ask(f"cd nfs; {is_back}"), 100, "the originals")
        codes = [job.ask(f"cd nfs; {attempt} 2>&-; echo $?") for attempt in attempts]
        job.end()

    assert codes == ["1", "1", "0", "0"]
    assert (tmp_path / "nfs/train/0.jpg").exists()
    assert (tmp_path / "nfs/results/new").exists()


def test_the_removal_of_an_environment_after_that_of_the_cache_spares_the_original(tmp_path):
    venv.create(original := tmp_path / "env", symlinks=True)

    with started(tmp_path, "--env=env") as job:
        job.ask("rm -rf cache/*")

        wait_until(lambda: job.ask("realpath -q $VIRTUAL_ENV") == str(original), 100, "the link")
        job.ask("rm -rf $VIRTUAL_ENV")
        job.end()

    assert (original / "pyvenv.cfg").exists()


def test_a_job_that_ends_with_the_removal_is_told_and_keeps_its_exit_code(tmp_path):
    pack(tmp_path)

    done = run(tmp_path, "--extract=X=images.tar", "sh", "-c", "rm -rf cache; exit 7")

    assert done.returncode == 7
    assert "the job may have missed files" in done.stderr


def test_a_file_system_below_an_emptied_directory_is_read_only_too(tmp_path):
    for name in ("data/a", "data/b", "other", "copy"):
        (tmp_path / name).mkdir(parents=True)
    program = """import os
from swarmcache.run.logic.protocol import Mount
from swarmcache.run import system_calls
from swarmcache.run.mounts.mounter import unmount_emptied
point = os.path.abspath(b"data")
system_calls.unshare()
for name in (b"/a", b"/b"):
    system_calls.bind(b"other", point + name)
system_calls.bind(b"copy", point)
open("other/file", "w").close()
unmount_emptied([Mount(point, point, b"copy", b"", is_whole=True)])
for inner in ("data/a", "data/b"):
    print(os.path.exists(inner + "/file"), os.access(inner, os.W_OK))
"""

    seen = subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, text=True)

    assert seen.split() == ["True", "False"] * 2
