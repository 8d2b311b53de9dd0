"""The journal of claims and remains."""

import os

import pytest

from swarmcache.directories.records import claims
from swarmcache.directories.records.claims import JOURNAL_NAME, Claims, Remains
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.logic.claims import Job

ANN, JOB = User(1001, "ann"), Job(1001, "17")
REMAINS = Remains(ANN, b"/a", 5.0, size_bytes=4096, inodes=3)


@pytest.fixture
def fd(tmp_path):
    fd = os.open(tmp_path, os.O_RDONLY)
    ledger = Claims(fd)
    ledger.claim(JOB, ANN, [b"/a"])
    ledger.add_remains(REMAINS)
    yield fd
    os.close(fd)


def test_a_line_that_a_crash_has_cut_short_spoils_no_other(fd, tmp_path):
    with (tmp_path / JOURNAL_NAME).open("ab") as journal:
        journal.write(b'{"type":"cla')
    Claims(fd).claim(JOB, ANN, [b"/b"])

    assert Claims(fd).within(ANN, b"") == {b"/a", b"/b"}
    assert Claims(fd).usage() == [("ann", 1, 4096)]


def test_a_reboot_ends_the_jobs_and_leaves_their_remains_to_be_removed(fd, monkeypatch):
    monkeypatch.setattr(claims, "boot_uuid", lambda: "another")

    ledger = Claims(fd)

    assert (ledger.jobs(), ledger.remains()) == ([], [REMAINS])
    assert ledger.may_have_unclaimed_remains


def test_the_journal_goes_with_its_last_entry(fd, tmp_path):
    ledger = Claims(fd)
    ledger.end([JOB])
    ledger.drop_remains(*ledger.remains())

    ledger.flush()

    assert (os.listdir(tmp_path), ledger.usage()) == ([], [])
