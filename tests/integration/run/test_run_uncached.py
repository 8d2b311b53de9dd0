"""A job whose `--data` input does not fit never gets the writable original."""

import os
import subprocess
from pathlib import Path

import pytest

from tests.support.run.jobs import SWARMCACHE, run
from tests.support.trees import write

pytestmark = pytest.mark.slow

SMALL_DISK = {"SWARMCACHE_CACHE__MAX_USAGE": "16MiB"}
LARGE = "x" * (20 << 20)


@pytest.mark.usefixtures("user_namespaces")
def test_the_original_is_read_only_at_the_path_of_data_and_nowhere_else(tmp_path):
    write(tmp_path, {"y=1/d/large": LARGE, "y=1/labels": "l", "f/large": LARGE, "f/index": "i"})
    write(tmp_path, {"small/a": "a"})
    (tmp_path / "y=1/d/link").symlink_to("../labels")
    task = """wc -c <{F}; cat {D}/link $(dirname {F})/index
        for path in {D} {F} $(realpath {D}/large); do rm -rf $path && exit 9; done
        true >{D}/link && exit 9
        rm {S}/a && echo result >y=1/d/result"""
    options = ["--data=D=y=1/d", "--data=F=f/large", "--data=S=small"]

    done = run(tmp_path, *options, "sh", "-c", task, **SMALL_DISK)

    assert (done.returncode, done.stdout) == (0, f"{len(LARGE)}\nli"), done.stderr
    assert sorted(os.listdir(tmp_path / "y=1/d")) == ["large", "link", "result"]
    assert (tmp_path / "f/large").exists() and (tmp_path / "small/a").exists()
    assert done.stderr.count("the original read-only, which takes a user namespace") == 2


@pytest.mark.usefixtures("user_namespaces")
def test_a_process_outside_the_job_reads_the_original_too_and_cannot_write_it(tmp_path):
    """As a worker does that ssh has started."""
    write(tmp_path, {"d/large": LARGE})
    command = [SWARMCACHE, "run", "--cache-dir=cache", "--data=D=d", "sh", "-c", "echo $D; cat"]
    environ = {"PATH": os.defpath, "SWARMCACHE_SOCKET": f"{tmp_path}/none", **SMALL_DISK}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}

    with subprocess.Popen(command, cwd=tmp_path, env=environ, text=True, **pipes) as job:
        large = Path(job.stdout.readline().strip(), "large")

        assert large.read_text() == large.resolve().read_text() == LARGE
        with pytest.raises(OSError, match="Read-only"):
            large.unlink()

    assert (job.returncode, os.listdir(tmp_path / "d")) == (0, ["large"])


@pytest.mark.usefixtures("user_namespaces")
def test_a_link_to_a_file_and_a_prefix_are_protected_too(tmp_path):
    write(tmp_path, {"store/blob": LARGE, "p/db.large": LARGE, "p/db.small": "s"})
    (tmp_path / "link").symlink_to(tmp_path / "store/blob")
    task = (
        "cat {P}.small; for path in {F} {P}.large; do test -s $path && ! true >$path || exit; done"
    )

    done = run(tmp_path, "--data=F=link", "--data=P=p/db", "sh", "-c", task, **SMALL_DISK)

    assert (done.returncode, done.stdout) == (0, "s"), done.stderr


def test_a_job_that_would_write_to_it_does_not_start(tmp_path):
    write(tmp_path, {"a/large.db": LARGE, "c/small.db": "x"})
    options = ["--data=A=a/large.db", "--data=C=c/small.db", "--writable=*.db"]

    done = run(tmp_path, *options, "--", "echo", "started", **SMALL_DISK)

    assert (done.returncode, done.stdout) == (1, "")
    (line,) = (line for line in done.stderr.splitlines() if "it has no copy" in line)
    assert "--data A: " in line and "give --prefetch and call 'swarmcache get'" in line


@pytest.mark.usefixtures("user_namespaces")
@pytest.mark.parametrize(("path", "starts"), [("big2/ini", True), ("big/x", False), ("b*", False)])
def test_only_a_writable_path_in_the_uncached_directory_stops_the_job(tmp_path, path, starts):
    write(tmp_path, {"big/x": LARGE, "big2/ini": "1"})
    options = ["--data=B=big", "--data=W=big2", f"--writable={tmp_path}/{path}"]

    done = run(tmp_path, *options, "--", "echo", "started", **SMALL_DISK)

    assert (done.stdout == "started\n") == starts, done.stderr


@pytest.fixture
def run_without_namespaces(tmp_path, user_namespaces):
    """Runs a job as an ordinary user who can create no further namespace."""
    script = (
        "echo 1 >/proc/sys/user/max_user_namespaces;"
        ' exec unshare --map-user=1000 --map-group=1000 "$@"'
    )
    program = ("unshare", "--map-root-user", "sh", "-ec", script, "sh", SWARMCACHE)
    yield lambda *words: run(tmp_path, *words, program=program, **SMALL_DISK)
    subprocess.run(["chmod", "-R", "u+w", tmp_path], check=True)


def test_without_namespaces_only_a_write_protected_original_is_given(
    run_without_namespaces, tmp_path
):
    write(tmp_path, {"d/deep/large": LARGE})
    words = ["--data=D=d", "ls", "{D}"]

    refused = run_without_namespaces(*words)
    subprocess.run(["chmod", "-R", "a-w", tmp_path / "d"], check=True)
    started = run_without_namespaces(*words)

    assert (refused.returncode, refused.stdout) == (1, ""), refused.stderr
    assert "cannot be mounted read-only" in refused.stderr and "--prefetch" in refused.stderr
    assert (started.returncode, started.stdout) == (0, "deep\n"), started.stderr
    assert "user namespace" not in started.stderr


@pytest.mark.usefixtures("user_namespaces")
@pytest.mark.parametrize("cached", [[], ["small"]])
def test_the_uncached_members_of_a_bundle_are_read_only(tmp_path, cached):
    write(tmp_path, {"a/large": LARGE, "b/blob": LARGE, "d/large": LARGE, "small": "s"})
    (tmp_path / "link.wav").symlink_to(tmp_path / "b/blob")
    lines = ["# comment", f"{tmp_path}/a/large", "link.wav", "d", *cached]
    (tmp_path / "all.bundle").write_text("\n".join(lines))
    task = """set -- $(grep ^/ {B}); cat $1 $2 $3/large $4 | wc -c; basename $2
        for path in $1 $2 $3/large; do true >$path && exit 9; done
        rm -rf $1 $3; test $# = 3 || echo edit >$4"""

    done = run(tmp_path, "--data=B=all.bundle", "sh", "-c", task, **SMALL_DISK)

    assert done.returncode == 0, done.stderr
    assert done.stdout.split() == [str(3 * len(LARGE) + len(cached)), "link.wav"]
    assert {(tmp_path / name).read_text() for name in ("a/large", "b/blob", "d/large")} == {LARGE}
    assert (tmp_path / "small").read_text() == "s"
    assert "its uncached members read-only" in done.stderr


def test_a_missing_member_needs_no_namespace(run_without_namespaces, tmp_path):
    write(tmp_path, {"small": "s", "all.bundle": "missing\nsmall\n"})

    done = run_without_namespaces("--data=B=all.bundle", "cat", "{B}")

    missing, copy = done.stdout.split()
    assert (done.returncode, missing) == (0, f"{tmp_path}/missing"), done.stderr
    assert copy.startswith(f"{tmp_path}/cache/")


def test_without_namespaces_a_bundle_lists_its_originals(run_without_namespaces, tmp_path):
    write(tmp_path, {"mine": LARGE, "site/large": LARGE, "site/all.bundle": "../mine\nlarge\n"})
    words = ["--data=B=site/all.bundle", "sh", "-c", "cat $(cat {B}) | wc -c"]

    refused = run_without_namespaces(*words)
    subprocess.run(["chmod", "-R", "a-w", tmp_path / "site"], check=True)
    started = run_without_namespaces(*words)

    assert (refused.returncode, refused.stdout) == (1, ""), refused.stderr
    assert (started.returncode, started.stdout) == (0, f"{2 * len(LARGE)}\n"), started.stderr
    assert "the writable originals of its uncached members" in started.stderr
