"""``cp`` keeps what GNU ``cp`` keeps, on generated trees in which no job writes.

The exceptions are those of the table in ``docs/reference/cp.md``. ``CP_SEEDS=100:1000`` runs
further seeds.
"""

import itertools
import os
import random
import shutil
import stat
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest

from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.writeback.copy import copy_files

FIRST_SEED, END_SEED = map(int, os.environ.get("CP_SEEDS", "0:40").split(":"))
QUICK_SEEDS = 3
SEEDS = [
    pytest.param(seed, marks=[pytest.mark.slow] if seed >= QUICK_SEEDS else [])
    for seed in range(FIRST_SEED, END_SEED)
]
FORMS = ["out", "out/.", "out/*"]
OPTIONS = [[], ["-u"], ["-r"], ["-r", "-u"]]
SOURCE, TARGET, ELSEWHERE = "node/out", "server/out", "server/store"


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, lambda _: None)


def build(top, seed):
    """Make three trees with the same few names. Each file has a content of its own."""
    chance = random.Random(seed)
    files, directories, links = [], [], []

    def set_age(path):
        os.utime(path, (0, 1000 * chance.randint(1, 6)), follow_symlinks=False)

    def fill(directory, names):
        directory.mkdir(parents=True)
        for path in (directory / name for name in names):
            usual = "directory" if path.name in "de" else "file"
            kind = chance.choice([usual] * 7 + ["link"] * 5 + ["hard link", "file", None, None])
            if kind == "directory":
                directories.append(path)
                fill(path, "ab")
            elif kind == "link":
                links.append(path)
            elif kind == "hard link" and files:
                os.link(chance.choice(files), path)
            elif kind:
                path.write_text(str(path.relative_to(top)).ljust(chance.choice([30, 40, 5000])))
                path.chmod(chance.choice([0o644] * 9 + [0o444]))
                files.append(path)

    for tree in (SOURCE, TARGET, ELSEWHERE):
        fill(top / tree, "abcde")
    (top / SOURCE / "result").write_text("result")

    for link in links:
        alike = directories if link.name in "de" else files
        near = [path for path in alike if path.is_relative_to(link.parent)]
        anything = [*files, *directories, *links, top / "nothing", link.with_name("nothing")]
        end = chance.choice(chance.choice([near, near, alike, anything]) or anything)
        link.symlink_to(chance.choice([end, *[os.path.relpath(end, link.parent)] * 2]))

    for path in files + links + directories:
        set_age(path)


def entries_below(top):
    """All but the real directories. No link is followed."""
    for path in sorted(top.iterdir()):
        if stat.S_ISDIR(path.lstat().st_mode):
            yield from entries_below(path)
        else:
            yield path


def contents(top):
    return {path: path.read_text() for path in entries_below(top) if not path.is_symlink()}


def operands(top, form):
    if form == "out/*":
        return [*sorted((top / SOURCE).iterdir()), top / TARGET]
    return [f"{top}/node/{form}", top / ("server" if form == "out" else TARGET)]


def pairs_of(top, form):
    """Yield each source that is no directory, with its status and the entry that it replaces."""
    for named in (top / SOURCE).iterdir():
        target = top / TARGET / named.name
        is_followed = form == "out/*" and named.exists()

        if named.is_dir() and (is_followed or not named.is_symlink()):
            for source in entries_below(named):
                yield source, source.lstat(), target / source.relative_to(named)
        else:
            yield named, named.stat(follow_symlinks=is_followed), target


def may_be_replaced(top, form, options):
    """Yield the real paths of the files to which a row of the manual's table applies."""
    for source, status, target in pairs_of(top, form):
        named = top / SOURCE / source.relative_to(top / SOURCE).parts[0]
        is_followed_link = form == "out/*" and "-r" in options and named.is_symlink()
        if not target.is_file() or (is_followed_link and (top / TARGET / named.name).is_symlink()):
            continue

        there = target.stat()
        if "-u" in options and there.st_mtime > status.st_mtime:
            continue

        is_repeatable = not os.access(target, os.W_OK) and not status.st_mode & 0o200
        is_of_same_age = there.st_mtime == status.st_mtime and there.st_size != status.st_size
        if is_repeatable or is_followed_link or ("-u" in options and is_of_same_age):
            yield target.resolve()


@contextmanager
def noting_overwritten_sources(top, form, excepted):
    """Except the target of each source that the block's command writes too, as through a link."""

    def read(path):
        return path.is_file() and path.read_text()

    followed = list((top / SOURCE).iterdir()) if form == "out/*" else []
    before = [(each, read(each), os.path.realpath(top / TARGET / each.name)) for each in followed]
    yield
    excepted.update(Path(target) for source, text, target in before if read(source) != text)


def kept_by_gnu(top, seed, form, options):
    """The files that GNU ``cp`` does not write, with their contents.

    An equal content is not enough: through hard links, a file can get its own content back.
    """

    def versions():
        return {(path, text, path.stat().st_mtime_ns) for path, text in contents(top).items()}

    build(top, seed)
    before = versions()

    excepted = set()
    with noting_overwritten_sources(top, form, excepted):
        subprocess.run(["cp", *options, *operands(top, form)], check=False, capture_output=True)

    kept = {path: text for path, text, _ in before & versions() if path not in excepted}
    shutil.rmtree(top)
    return kept


def copy(top, form, options):
    *sources, destination = map(os.fsencode, operands(top, form))
    flags = {"recursive": "-r" in options, "update": "-u" in options}
    return list(copy_files(BaseClient("/nonexistent/daemon.sock"), sources, destination, **flags))


@pytest.mark.parametrize("seed", SEEDS)
def test_what_gnu_cp_keeps_survives(tmp_path, seed):
    top = tmp_path / "top"
    for form, options in itertools.product(FORMS, OPTIONS):
        kept = kept_by_gnu(top, seed, form, options)
        build(top, seed)
        excepted = set(may_be_replaced(top, form, options))
        named = operands(top, form)
        dangling = {os.fsencode(path) for path in named if not os.path.exists(path)}

        with noting_overwritten_sources(top, form, excepted):
            outcomes = copy(top, form, options)

        lost = {path for path, _ in kept.items() - contents(top).items()}
        assert lost - excepted == set(), (form, options)

        causes = {each.source for each in outcomes if each.error and "withheld" not in each.error}
        if causes <= dangling:
            assert (top / TARGET / "result").exists(), (form, options)
        shutil.rmtree(top)
