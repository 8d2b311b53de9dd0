"""The file that keeps a rejected daemon out of failover across restarts."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from swarmcache.engine.config import load
from swarmcache.membership import rejection_file
from swarmcache.membership.rejection_file import RejectionFile


@pytest.fixture(autouse=True)
def close_waits_for_the_writes(monkeypatch):
    monkeypatch.setattr(rejection_file, "CLOSE_S", 50.0)


def life(directories, store=None, **changed):
    """One run of a daemon. Returns whether it started as rejected."""
    settings = {"tracker": "127.0.0.1:7380", "encryption": "off", **changed}
    config = load({f"cluster.{key}": it for key, it in settings.items()}, {}, Path("/dev/null"))
    with closing(RejectionFile([str(each) for each in directories], config)) as file:
        rejected = file.rejected
        if store is not None:
            file.store(store)
    return rejected


def test_a_rejection_lasts_until_an_acceptance(tmp_path):
    assert not life([tmp_path], store=True)
    assert life([tmp_path])
    assert life([tmp_path], store=False)
    assert not life([tmp_path])
    assert [*tmp_path.iterdir()] == []


@pytest.mark.parametrize("changed", [{"tracker": "127.0.0.1:7390"}, {"encryption": "prefer"}])
def test_other_settings_end_a_rejection_for_good(tmp_path, changed):
    life([tmp_path], store=True)
    assert not life([tmp_path], **changed)
    assert not life([tmp_path])


def test_any_disk_keeps_the_rejection_and_one_that_fails_is_reported(tmp_path, caplog):
    disks = [tmp_path / name for name in "abc"]
    for each in disks[1:]:
        each.mkdir()
    life(disks, store=True)
    assert f"cannot update {disks[0]}/rejected: No such file" in caplog.text
    assert life(disks[2:])
    disks[0].mkdir()
    assert life(disks[:2])
    assert life(disks[:1])


@pytest.mark.parametrize("content", [b"", b"off 127.0.0.1", b"\xff" * 5000])
def test_a_corrupt_file_is_ignored_and_replaced(tmp_path, content):
    (tmp_path / "rejected").write_bytes(content)
    assert not life([tmp_path], store=True)
    assert life([tmp_path])
