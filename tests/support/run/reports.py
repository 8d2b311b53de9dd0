"""Inputs for a job, and the lines in which `run` reports their use."""

import os


def write(directory, *names, size_bytes=1024):
    for name in names:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(os.urandom(size_bytes))


def closing_lines(done, directory):
    assert done.returncode == 0, done.stderr
    after_summary = done.stderr.partition(" from the cache\n")[2]
    return after_summary.replace(f"{directory}/", "").replace("swarmcache: ", "").splitlines()
