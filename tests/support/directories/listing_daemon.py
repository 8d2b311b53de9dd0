"""A daemon that lists the files that it downloads singly.

It is not in the module of its test, because each daemon would then import pytest.
"""

import sys

from swarmcache import disk, peer
from swarmcache.engine.wire.snapshot import is_of_a_directory
from tests.support.tight_disk import replace
from tests.support.users import ANN


def attach(directory, disks):
    """Make this process a daemon that lists its single downloads, and has further disks."""
    begin = disk.Cache.begin

    def note_and_begin(cache, version, *arguments):
        if not is_of_a_directory(version):
            with open(f"{directory}/singles", "ab") as file:
                file.write(version.path + b"\n")
        return begin(cache, version, *arguments)

    replace(disk.Cache, "begin", note_and_begin)
    replace(disk, "check_places", lambda roots: None)  # the disks are on one file system
    replace(peer, "SITE_UID", ANN)  # or the user's limit would not apply to root
    for number in range(1, disks):
        sys.argv += ["--cache-dir", f"{directory}/disk{number}"]
