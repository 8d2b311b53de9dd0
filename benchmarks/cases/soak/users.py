"""What users do with a dataset. Each action runs the installed command and checks every byte."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from benchmarks.cases.soak.datasets import Dataset, Digests, file_digest, tree_digests
from benchmarks.cases.soak.site import HANG_S, MIN_AGE_S, Site

CACHED = "cached"
FELL_BACK = "fell back"
KILLED = "killed"
NOT_EXTRACTED = "not extracted"
LATE = "evicted before the check"

# Prints the number of mounts at or below a directory, then the digests of its files.
JOB = 'grep -c " $1" /proc/self/mountinfo; cd "$1" && find . -type f -exec sha256sum {} +'


class Fault(Exception):
    """A user got wrong bytes, or a command failed without a cause."""


class CommandFailed(Fault):
    """A command exited with an error."""

    def __init__(self, command: str, code: int) -> None:
        super().__init__(f"{command} exited with {code}")
        self.code = code


class User:
    """One user on one node, for one action. ``process`` is the latest client.

    ``disturbed``: a process of the site is killed or suspended meanwhile.
    """

    def __init__(self, site: Site, node: int, uid: int, disturbed: bool) -> None:
        self.site = site
        self.node = node
        self.uid = uid
        self.disturbed = disturbed
        self.process: subprocess.Popen[str] | None = None
        self.messages = ""
        self._began_s = time.monotonic()

    def run(self, *words: str | Path, as_root: bool = False) -> list[str]:
        """Run ``swarmcache`` and return the lines of its stdout. Raises Fault."""
        uid = 0 if as_root else self.uid
        self._began_s = time.monotonic()
        with subprocess.Popen(
            [self.site.command, *words],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            cwd=self.site.scratch,
            env=self.site.client_environment(self.node),
            user=uid,
            group=uid,
            extra_groups=[],
        ) as process:
            self.process = process
            try:
                output, messages = process.communicate(timeout=HANG_S)
            except subprocess.TimeoutExpired:
                process.kill()
                raise Fault(f"{words[0]} hangs") from None

        self.messages += messages
        if process.returncode:
            raise CommandFailed(str(words[0]), process.returncode)
        return output.splitlines()

    def check_copies(self, paths: list[str], read: Callable[[], Digests], expected: Digests) -> str:
        """Check the ``paths`` that the latest command printed; return the outcome. Raises Fault."""
        try:
            found = read()
        except FileNotFoundError:
            found = {}
        unprotected = time.monotonic() - self._began_s > MIN_AGE_S
        if unprotected and found.items() < expected.items():
            return LATE

        _require_equal(found, expected)
        cache = self.site.cache(self.node)
        return CACHED if all(Path(path).is_relative_to(cache) for path in paths) else FELL_BACK


def get_files(user: User, dataset: Dataset) -> str:
    names = sorted(dataset.digests)
    paths = user.run("get", *(dataset.path / name for name in names))

    def read() -> Digests:
        return {name: file_digest(Path(path)) for name, path in zip(names, paths, strict=True)}

    return user.check_copies(paths, read, dataset.digests)


def get_directory(user: User, dataset: Dataset) -> str:
    return _get_tree(user, dataset, dataset.path)


def extract(user: User, dataset: Dataset) -> str:
    return _get_tree(user, dataset, "--extract", dataset.archive)


def get_prefetched(user: User, dataset: Dataset) -> str:
    """Root prefetches the directory to all nodes, and then the user gets it."""
    try:
        user.run("prefetch", "--all", dataset.path, as_root=True)
    except CommandFailed as error:
        node_skipped = error.code == 3
        no_server = error.code == 1 and user.disturbed
        if not (node_skipped or no_server):
            raise
        get_directory(user, dataset)
        return FELL_BACK
    return get_directory(user, dataset)


def run_mounted(user: User, dataset: Dataset) -> str:
    job = ["sh", "-c", JOB, "sh", str(dataset.path)]
    mounts, *lines = user.run("run", "--mount", dataset.path, "--", *job)
    found = {name: digest for digest, name in (line.split("  ./") for line in lines)}
    _require_equal(found, dataset.digests)
    return CACHED if int(mounts) else FELL_BACK


def copy_and_get(user: User, dataset: Dataset) -> str:
    """``cp -r`` to a new path on the file server, and ``get`` of the result."""
    results = Path(tempfile.mkdtemp(dir=user.site.sources))
    try:
        os.chown(results, user.uid, user.uid)
        user.run("cp", "-r", dataset.path, results / "copy")
        _require_equal(tree_digests(results / "copy"), dataset.digests)
        return _get_tree(user, dataset, results / "copy")
    finally:
        shutil.rmtree(results, ignore_errors=True)  # a killed client's helper may still write


def _get_tree(user: User, dataset: Dataset, *words: str | Path) -> str:
    (path,) = user.run("get", *words)
    return user.check_copies([path], lambda: tree_digests(Path(path)), dataset.digests)


def _require_equal(found: Digests, expected: Digests) -> None:
    if found != expected:
        names = sorted({name for name, _ in found.items() ^ expected.items()})
        missing = len(expected.keys() - found.keys())
        raise Fault(f"{len(names)} files differ, of which {missing} are missing: {names[:3]}")
