"""The progress bar, and the lines that replace it in a log."""

import io
from itertools import islice

from rich.console import Console

from swarmcache.directories.client.session import DirectoryProgress
from swarmcache.engine.terminal.meter import ProgressLines
from swarmcache.engine.terminal.progress import TransferDisplay
from swarmcache.engine.terminal.tally import Figures, GetTally
from swarmcache.engine.wire.directories import Tick

MIB = 1 << 20


def directory(index=0, waiting_for="", **figures):
    return DirectoryProgress(index, b"/nfs/imagenet/", Tick({}, waiting_for, **figures))


def last_frame(*updates):
    output = io.StringIO()
    display = TransferDisplay(Console(file=output, force_terminal=True, width=140, no_color=True))
    tally = GetTally()
    for update in updates:
        display.show(*tally.add(update))
    output.truncate(0)
    display.clear()
    return output.getvalue()


def test_a_directory_has_one_bar_with_files_bytes_and_sources():
    frame = last_frame(
        directory(waiting_for="the scan"),
        directory(
            size_bytes=80 * MIB,
            from_peers_bytes=30 * MIB,
            from_file_server_bytes=8 * MIB,
            present_bytes=2 * MIB,
            peers=3,
            files=5000,
            done_files=2500,
        ),
    )

    assert "imagenet" in frame
    assert "40.0/80.0 MiB" in frame
    assert "2,500 of 5,000 files, 30.0 MiB from 3 peers, 8.0 MiB from the file server" in frame
    assert "2.0 MiB already cached" in frame
    assert "0:00:00" not in frame  # the scan's size of 0 did not finish the bar


def test_the_size_is_unknown_during_the_scan():
    frame = last_frame(directory(waiting_for="the scan"))

    assert "0/? bytes" in frame
    assert "waiting for the scan" in frame


def test_the_files_of_several_directories_are_summed():
    frame = last_frame(
        directory(0, size_bytes=9, files=10, done_files=4),
        directory(1, size_bytes=9, files=20, done_files=1),
    )

    assert "2 paths" in frame
    assert "5 of 30 files" in frame


def test_a_log_gets_a_line_every_30_s_with_the_rate_since_the_last_one():
    lines = ProgressLines()
    # 100 MiB were cached already. The transfer stalls after a minute.
    updates = (Figures("f", (100 + 2 * min(now_s, 60)) * MIB, 1024 * MIB) for now_s in range(91))

    said = {now_s: lines.line(figures, now_s) for now_s, figures in enumerate(updates)}

    assert {now_s: line for now_s, line in said.items() if line} == {
        30: "f: 160.0 MiB of 1.0 GiB, 2.0 MiB/s, about 7 min left",
        60: "f: 220.0 MiB of 1.0 GiB, 2.0 MiB/s, about 7 min left",
        90: "f: 220.0 MiB of 1.0 GiB, 0 B/s",
    }


def test_a_line_has_no_negative_rate_when_unpacking_follows_the_download():
    lines = ProgressLines()
    lines.line(Figures("f", 90 * MIB, 90 * MIB), 0)

    line = lines.line(Figures("f", 30 * MIB, 90 * MIB, "unpacking: 5 files"), 30)

    assert line == "f: 30.0 MiB of 90.0 MiB, 1.0 MiB/s, about 60 s left (unpacking: 5 files)"


def small_files_first():
    """Each second of a copy: 200 s for a million files of 200 bytes, then 20 s for 10 GiB."""
    tally = GetTally()
    for now_s in range(221):
        done_files = min(now_s, 200) * 5000
        done_bytes = 200 * done_files + max(0, now_s - 200) * 512 * MIB
        totals = {"size_bytes": 200 * 10**6 + 10240 * MIB, "files": 10**6 + 1}
        yield tally.add(directory(from_peers_bytes=done_bytes, done_files=done_files, **totals))


def test_a_line_counts_the_files_that_are_left_while_small_ones_come_first():
    lines = ProgressLines()

    said = [lines.line(figures, now_s) for now_s, figures in enumerate(small_files_first())]

    assert "about 3 min left" in said[30]  # by the bytes alone, 2.9 h
    assert "about 36 s left" in said[180]


def test_the_bar_counts_the_files_that_are_left_too():
    output, now_s = io.StringIO(), 0
    console = Console(file=output, force_terminal=True, width=140, get_time=lambda: now_s)
    display = TransferDisplay(console)

    for figures in islice(small_files_first(), 31):
        now_s += 1
        display.show(*figures)
    output.truncate(0)
    display.clear()

    assert "0:03:0" in output.getvalue()
