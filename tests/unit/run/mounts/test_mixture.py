"""Which changes since a scan would give a job a state that never existed."""

import os
import shutil
import subprocess

import pytest

from swarmcache.engine.wire.snapshot import Entry, Kind, encode_snapshot
from swarmcache.run.exclusions import Exclusions
from swarmcache.run.logic.mount_policy import Project
from swarmcache.run.logic.mounts import choose
from swarmcache.run.logic.protocol import Options
from swarmcache.run.mounts.mixture import would_mix_versions
from swarmcache.run.mounts.tree import Job, Tree
from swarmcache.values.globs import Globs

LEFT_OUT = Globs([b"*.log", b"few/left-out"])
SET = """mkdir few many empty; for n in 1 2 3 4 5 6; do echo $n >many/$n; done
    for n in 1 2; do echo $n >../far$n; touch -d 2020-01-01 ../far$n; done; ln -s ../../far1 few/out
    echo a >few/a; ln few/a few/b; ln -s a few/link; echo >job.log; echo >few/uncopied
    find . -exec touch -h -d 2020-01-01 {} +"""


def shell(directory, script):
    subprocess.run(["sh", "-ec", script], cwd=directory, check=True)


def entry_of(root, path):
    name, status = bytes(path.relative_to(root)), path.lstat()
    if name == b"few/out":
        return Entry(name, Kind.FILE, 2, path.stat().st_mtime_ns, source=bytes(path.resolve()))
    if name == b"few/uncopied":
        return Entry(name, Kind.ORIGINAL, target=b"unreadable")
    if path.is_symlink():
        target = os.readlink(bytes(path))
        return Entry(name, Kind.SYMLINK, mtime_ns=status.st_mtime_ns, target=target)
    if path.is_dir():
        return Entry(name, Kind.DIRECTORY, mtime_ns=status.st_mtime_ns)
    if name == b"few/b":
        return Entry(name, Kind.HARD_LINK, target=b"few/a")
    return Entry(name, Kind.FILE, status.st_size, status.st_mtime_ns)


def scanned(tmp_path, budget=6):
    root, copy = tmp_path / "set", tmp_path / "copy"
    root.mkdir()
    shell(root, SET)
    shutil.copytree(root, copy, symlinks=True)
    shell(copy, "rm few/out; cp -p ../far1 few/out")
    entries = [entry_of(root, path) for path in sorted(root.rglob("*"), key=bytes)]
    job = Job(Exclusions(Options([], None, False, None)), lambda _: False, lambda: None)
    tree = Tree(bytes(root), bytes(copy), encode_snapshot(entries), job)
    tree.judge(Project())
    choose(tree.top, budget)
    return tree


@pytest.mark.parametrize(
    ("change", "is_mixture"),
    [
        ("true", False),
        ("echo >>job.log; echo >few/other.log", False),
        ("rm job.log", False),
        ("echo >few/left-out", False),
        ("echo >left-out", True),
        ("echo >few/.nfs000000000000000100000001", False),
        ("echo >>few/uncopied", False),
        ("echo >few/brief; rm few/brief", False),
        ("echo >many/new; rm many/1; echo >>many/2", False),
        ("mv few/a many/", True),
        ("echo >new", True),
        ("echo >empty/new", True),
        ("rmdir empty; echo >empty", True),
        ("rm -r many; echo >many", True),
        ("echo b >few/a", True),
        ("echo >>few/a; touch -d 2020-01-01 few/a", True),
        ("rm few/b; echo b >few/b", True),
        ("ln -sf b few/link", True),
        ("ln -sf ../../far2 few/out", True),
        ("echo >>../far1", True),
        ("rm -r few", True),
    ],
)
def test_any_change_outside_the_whole_mounts_counts_unless_it_is_left_out(
    tmp_path, change, is_mixture
):
    tree = scanned(tmp_path)

    shell(tmp_path / "set", change)

    assert would_mix_versions(tree, LEFT_OUT) == is_mixture


def test_without_a_whole_mount_the_job_sees_the_current_state(tmp_path):
    tree = scanned(tmp_path, budget=100)

    shell(tmp_path / "set", "mv few/a many/")

    assert not would_mix_versions(tree, LEFT_OUT, is_portion=True)


@pytest.mark.parametrize(
    ("change", "is_mixture"), [("true", False), ("echo >>a", True), ("echo >>b", True)]
)
def test_a_file_that_a_whole_mount_links_to_counts(tmp_path, change, is_mixture):
    tree = scanned(tmp_path)
    tree.outside_files = lambda: [
        (bytes(tmp_path / n), bytes(tmp_path / f"{n}-copy")) for n in "ab"
    ]

    shell(tmp_path, f"for n in a b; do echo >$n; cp -p $n $n-copy; done; {change}")

    assert would_mix_versions(tree, LEFT_OUT) == is_mixture


def test_what_a_portion_leaves_out_may_have_changed(tmp_path):
    assert would_mix_versions(scanned(tmp_path), LEFT_OUT, is_portion=True)
