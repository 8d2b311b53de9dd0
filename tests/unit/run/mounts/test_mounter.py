"""Anchors, in a real namespace."""

import os
from contextlib import ExitStack

import pytest

from swarmcache.run.mounts import namespace
from swarmcache.run.mounts.mounter import Mounter
from swarmcache.system.procfs import read_mountinfo


@pytest.mark.usefixtures("user_namespaces")
def test_an_anchor_that_changes_the_inode_number_is_undone(tmp_path, monkeypatch):
    plain, renumbered = bytes(tmp_path / "plain"), bytes(tmp_path / "renumbered")
    os.mkdir(plain)
    os.mkdir(renumbered)
    lstat = os.lstat

    def lstat_of_beegfs(path, **options):
        status = lstat(path, **options)
        if path == renumbered and any(mount.point == path for mount in read_mountinfo()):
            return os.stat_result((status.st_mode, 2, *status[2:]))
        return status

    monkeypatch.setattr(os, "lstat", lstat_of_beegfs)

    with ExitStack() as stack:
        assert namespace.create(str(tmp_path), stack) == ""
        job = namespace.find([bytes(tmp_path)])
        Mounter(job, (), is_written=lambda _: False).mount([], [plain, renumbered])
        points = {mount.point for mount in job.table()}

    assert points & {plain, renumbered} == {plain}
