"""The progress bar of directories."""

import io

from rich.console import Console

from swarmcache.client.directories.session import DirectoryProgress
from swarmcache.commands.progress import ProgressDisplay
from swarmcache.protocol.directories import Tick

MIB = 1 << 20


def directory(index=0, waiting_for="", **figures):
    return DirectoryProgress(index, b"/nfs/imagenet/", Tick({}, waiting_for, **figures))


def last_frame(*updates):
    output = io.StringIO()
    display = ProgressDisplay(Console(file=output, force_terminal=True, width=140, no_color=True))
    for update in updates:
        display.show(update)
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
