"""Whose an entry in a user's cache directory is."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmcache.directories.logic.provenance import EntryState, Provenance, provenance_of
from swarmcache.values.locations import LINK_MTIME_NS

MTIME_NS = 1_700_000_000_123_456_789
ROW = EntryState(5, MTIME_NS, inode=7)
REBOOTED = ROW._replace(predates_boot=True)
ENTRY = EntryState(5, MTIME_NS)
LINK_ENTRY = EntryState(link_text=b"target")


@pytest.mark.parametrize(
    ("found", "recorded", "expected"),
    [
        (ROW, [ROW], Provenance.COPY),
        (ROW, [LINK_ENTRY, ENTRY], Provenance.COPY),
        (ROW._replace(mtime_ns=MTIME_NS // 10**9 * 10**9), [ROW], Provenance.COPY),
        (ROW._replace(inode=8), [ROW], Provenance.JOB),
        (ROW._replace(size_bytes=6), [ROW, ENTRY], Provenance.JOB),
        (ROW._replace(mtime_ns=MTIME_NS - 1), [ROW, ENTRY], Provenance.JOB),
        (EntryState(0, LINK_MTIME_NS), [LINK_ENTRY], Provenance.JOB),
        (EntryState(6, 1, 7, b"target"), [LINK_ENTRY], Provenance.LINK),
        (EntryState(5, 1, 7, b"other"), [LINK_ENTRY, ENTRY], Provenance.JOB),
        (EntryState(5, MTIME_NS, 9, b"../../large"), [ENTRY], Provenance.LINK),
        (EntryState(5, LINK_MTIME_NS, 9, b"alias"), [], Provenance.LINK),
        (EntryState(6, 1, 7, b"target"), [ENTRY, LINK_ENTRY], Provenance.LINK),
        (ROW, [ROW._replace(link_text=b"target")], Provenance.JOB),
        (ROW._replace(size_bytes=4), [ROW], Provenance.JOB),
        (REBOOTED._replace(size_bytes=4), [ROW], Provenance.COPY),
        (REBOOTED._replace(size_bytes=6), [ROW], Provenance.JOB),
        (REBOOTED._replace(size_bytes=None), [ROW], Provenance.JOB),
        (REBOOTED, [ROW._replace(size_bytes=None)], Provenance.JOB),
    ],
)
def test_an_entry_is_ours_only_if_a_record_describes_it(found, recorded, expected):
    assert provenance_of(found, recorded, is_protected=False) is expected


@given(st.integers(0), st.integers(LINK_MTIME_NS + 1), st.binary(max_size=1))
def test_an_unrecorded_entry_is_the_jobs_unless_the_job_cannot_have_made_it(size, mtime_ns, text):
    found = EntryState(size, mtime_ns, 7, text)

    assert provenance_of(found, [], is_protected=False) is Provenance.JOB
    assert provenance_of(found, [], is_protected=True) is not Provenance.JOB
