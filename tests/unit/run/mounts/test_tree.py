"""Judging a directory's ordinary files together gives the mounts that judging each would."""

import os
import random

import pytest

from swarmcache.engine.wire import snapshot
from swarmcache.engine.wire.snapshot import Entry, Kind, encode_snapshot
from swarmcache.errors import BadMessage
from swarmcache.run.exclusions import Exclusions
from swarmcache.run.logic.mount_policy import Project
from swarmcache.run.logic.mounts import choose
from swarmcache.run.logic.protocol import Options
from swarmcache.run.mounts.tree import Job, Tree

ROOT = b"/nfs/project"
FILES = b"-a a b c.log d.out db db-wal LOCK lock.mdb x.lck x.lock .git pyvenv.cfg z".split()
DIRECTORIES = b"a.d data site-packages tool".split()


class TreeOfSingleVerdicts(Tree):
    """The reference: it judges each entry by itself, and searches the whole snapshot."""

    def _add_ordinary_files(self, parent, entries, project):
        return entries

    def _entries_around(self, directories):
        return self.entries()


def random_entries(rng, copy, start=b""):
    """Yield the entries of a random tree, and create its copy."""
    for name in rng.sample(FILES, rng.randrange(len(FILES))):
        if rng.random() < 0.1:
            os.symlink(b"a", copy + b"/" + start + name)
            yield Entry(start + name, Kind.SYMLINK, target=b"a")
        else:
            os.mknod(copy + b"/" + start + name)
            mode = rng.choice([0o644] * 9 + [0o600])
            yield Entry(start + name, Kind.FILE, rng.randrange(2), mode=mode)

    for name in rng.sample(DIRECTORIES, rng.randrange(4 - start.count(b"/"))):
        os.mkdir(copy + b"/" + start + name)
        yield Entry(start + name, Kind.DIRECTORY)
        yield from random_entries(rng, copy, start + name + b"/")


def plan(kind, copy, entries, options, project):
    job = Job(Exclusions(options), lambda _: False, lambda: None)
    tree = kind(ROOT, copy, encode_snapshot(entries), job)
    tree.judge(project)
    choose(tree.top, 30, tree.packages())

    wholes = [directory for directory in tree.top.visible() if directory.whole]
    mounts = [*tree.single_mounts(), *tree.whole_mounts(wholes)]
    for mount in mounts:
        mount.originals.sort()
    in_packages = list(tree.entries_of_open_packages())
    return tree.top, mounts, in_packages, job.exclusions.unmatched()


@pytest.mark.parametrize("seed", range(150))
def test_ordinary_files_get_the_verdicts_that_each_would_get_alone(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(snapshot, "SEGMENT_ENTRIES_MEAN", 8)
    rng, copy = random.Random(seed), bytes(tmp_path)
    entries = sorted(random_entries(rng, copy), key=lambda entry: entry.name)

    def some_paths(share):
        return {ROOT + b"/" + entry.name for entry in entries if rng.random() < share}

    options = Options([], None, False, None)
    options.exclude, options.logs = rng.choice([[], [b"*.log"]]), list(some_paths(0.05))
    project = rng.choice([Project(), Project(some_paths(0.3), some_paths(0.3))])

    expected = plan(TreeOfSingleVerdicts, copy, entries, options, project)
    assert plan(Tree, copy, entries, options, project) == expected


def test_a_tree_validates_its_snapshot_in_the_pass_that_finds_the_layout(tmp_path, monkeypatch):
    job = Job(Exclusions(Options([], None, False, None)), lambda _: False, lambda: None)
    decoded, decode = [], snapshot._decode_with_sparse
    monkeypatch.setattr(
        snapshot, "_decode_with_sparse", lambda data: decoded.append(data) or decode(data)
    )

    tree = Tree(ROOT, bytes(tmp_path), encode_snapshot([Entry(b"pyvenv.cfg", Kind.FILE)]), job)

    assert tree.layout.environments == {ROOT} and len(decoded) == 1
    with pytest.raises(BadMessage, match="invalid entry"):
        Tree(ROOT, bytes(tmp_path), encode_snapshot([Entry(b"../a", Kind.FILE)]), job)
