"""`run` tells a job what it cannot see by itself, and answers odd input clearly."""

import subprocess

import pytest

from tests.support.run.jobs import node, run, socket
from tests.support.trees import write

__all__ = ["node", "socket"]  # fixtures

pytestmark = pytest.mark.slow


def lines_with(text, done):
    return [line for line in done.stderr.splitlines() if text in line]


def test_srun_outside_an_allocation_gets_a_warning_before_the_copy_and_still_runs(tmp_path):
    write(tmp_path, {"d/a": "a", "srun": "#!/bin/sh\nexit 7"})
    (tmp_path / "srun").chmod(0o755)

    done = run(tmp_path, "--prefetch=d", "--", "./srun")

    assert done.returncode == 7
    assert lines_with("outside a Slurm allocation", done) == done.stderr.splitlines()[:1]


@pytest.mark.usefixtures("user_namespaces")
def test_a_usual_line_says_once_that_mounted_files_are_read_only(socket, tmp_path):
    write(tmp_path, {"d/a": "a"})

    done = run(tmp_path, "--mount=d", "--", "cat", "d/a", socket=socket)

    (line,) = lines_with("mounted files are read-only", done)
    assert line.startswith("swarmcache: the job waited" if socket else "swarmcache: cache in")


def test_a_job_is_told_once_that_its_files_were_saved_in_a_temporary_directory(tmp_path):
    write(tmp_path, {"d/a": "a", "e/a": "a"})
    options = ["--data=D=d", "--data=E=e"]

    done = run(tmp_path, *options, "touch", "{D}/index", "{E}/index", TMPDIR=str(tmp_path))

    assert (done.returncode, len(lines_with(f"saved in {tmp_path}/", done))) == (0, 2)
    assert len(lines_with("which the job's wrapper may remove", done)) == 1
    assert not lines_with("read-only", done) + lines_with("reset", done)


def test_a_job_is_told_that_a_request_has_reset_its_edit_of_a_copy_from_get(tmp_path):
    write(tmp_path, {"d/a.db": "original"})
    task = "D=$(swarmcache get d); printf edited > $D/a.db; swarmcache get d >&2; cat $D/a.db"

    done = run(tmp_path, "--keep-cache", "--", "sh", "-ec", task)

    assert (done.returncode, done.stdout) == (0, "original"), done.stderr
    (line,) = lines_with("another request reset the copy", done)
    assert "d/a.db" in line and "saved in" in line


@pytest.mark.parametrize(
    ("option", "url", "code"),
    [
        ("--mount=", "s3://bucket/key", 0),
        ("--env=", "s3://bucket/key", 1),
        ("--prefetch=", "gs://bucket/key", 0),
        ("--data=D=", "gs://bucket/key", 1),
    ],
)
def test_an_unsupported_url_is_refused_like_a_missing_path(tmp_path, option, url, code):
    done = run(tmp_path, option + url, "--", "true")

    assert done.returncode == code
    assert len(lines_with(f": '{url}': URLs are not supported here: get and", done)) == 1
    assert "No such file" not in done.stderr


def test_get_refuses_a_url_but_not_a_path_that_looks_like_one(tmp_path):
    write(tmp_path, {"s3:/bucket/key": "content", "gs:/bucket/key": ""})
    task = "cat {D} $(swarmcache get s3://bucket/key); swarmcache get gs://typo https://host/file"

    done = run(tmp_path, "--data=D=s3://bucket/key", "sh", "-c", task)

    assert (done.returncode, done.stdout.count("content")) == (1, 2)
    assert lines_with("'gs://typo': No such file", done)
    assert len(lines_with("'s3://bucket/key': a local path has this name", done)) == 2
    assert lines_with("'https://host/file': URLs are not supported", done)


def test_the_last_cache_dir_counts_and_the_others_get_a_warning(tmp_path):
    done = run(tmp_path, *["--cache-dir=last"] * 2, "true")

    assert done.returncode == 0
    (line,) = lines_with("ignoring", done)
    assert line.startswith(f"swarmcache: ignoring --cache-dir {tmp_path}/cache: ")
    assert lines_with(f"cache in {tmp_path}/last ", done)


def test_a_directory_that_is_nested_too_deeply_falls_back_with_the_limit(tmp_path):
    nest = f"mkdir d; cd d; for _ in $(seq 21); do mkdir {'n' * 200}; cd n*; done"
    subprocess.run(["bash", "-ec", nest], cwd=tmp_path, check=True)

    done = run(tmp_path, "swarmcache", "get", "d")

    assert (done.returncode, done.stdout) == (0, f"{tmp_path}/d\n")
    assert lines_with("nested too deeply: a path in it has more than 4,095 bytes", done)


@pytest.mark.usefixtures("user_namespaces")
def test_a_directory_of_100_levels_is_mounted(tmp_path):
    file = "d/" * 100 + "file"
    write(tmp_path, {file: "content"})

    done = run(tmp_path, "--mount=d", "--", "sh", "-c", f"cat {file} && ! touch {file}")

    assert (done.returncode, done.stdout) == (0, "content"), done.stderr
