"""The sums of a directory's large files in its progress reports."""

import sys

from hypothesis import given
from hypothesis import strategies as st

from swarmcache.directories.client.agent import LargeProgress
from swarmcache.engine.client.answers import Progress

SUMMED = ("from_peers_bytes", "from_file_server_bytes", "recovered_bytes", "disk_work_done")
FIELDS = (*SUMMED, "peers")
reports = st.tuples(
    st.sampled_from([b"a", b"b", b"c"]),
    st.fixed_dictionaries(dict.fromkeys(FIELDS, st.integers(0, 5))),
    st.booleans(),
)


def progress_with(**fields):
    return Progress(0, b"/clips", {"size_bytes": 100, **dict.fromkeys(FIELDS, 0), **fields})


def lines_run_by(function, *arguments):
    lines = []

    def trace(frame, event, _):
        lines.append(event)
        return trace

    former = sys.gettrace()
    sys.settrace(trace)
    try:
        function(*arguments)
    finally:
        sys.settrace(former)
    return lines.count("line")


@given(st.lists(reports, min_size=1, max_size=12))
def test_a_directory_shows_the_last_report_of_each_file(reports):
    large, last, done = LargeProgress(), {}, set()
    for name, fields, is_done in reports:
        progress = last.setdefault(name, progress_with())  # a request changes it in place
        for field, value in fields.items():
            setattr(progress, field, value)
        large.note(name, progress)
        if is_done:
            large.note_done(name)
            done.add(name)

    total = progress_with(**dict.fromkeys(FIELDS, 1))
    assert large.add_to(total) == len(done)

    for field in SUMMED:
        assert getattr(total, field) == 1 + sum(getattr(each, field) for each in last.values())
    assert total.peers == max(1, *(each.peers for each in last.values()))


def test_the_work_of_a_report_does_not_grow_with_the_finished_files():
    def lines_after(files):
        large = LargeProgress()
        for name in (b"%d" % number for number in range(files)):
            large.note(name, progress_with(disk_work_done=1))
            large.note(name, progress_with(from_peers_bytes=100, peers=2))
        return lines_run_by(large.add_to, progress_with())

    assert 0 < lines_after(1) == lines_after(500)
