"""Paths that are too long for Linux or for the cache."""

import os
import subprocess

import pytest

from swarmcache import Client
from tests.support.local_daemons import COMMAND, LocalDaemons

pytestmark = pytest.mark.slow
HUGE = "/tmp" + "/a" * 50_000


def swarmcache(*arguments, socket="/nonexistent/daemon.sock"):
    """Run the command with less memory than resolving ``HUGE`` name by name takes."""
    command = ["sh", "-c", 'ulimit -v 2000000 && exec "$@"', "sh", *COMMAND, *arguments]
    environment = os.environ | {"SWARMCACHE_SOCKET": str(socket)}
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(
    "words",
    ["get HUGE", "get --timeout 60 HUGE HUGE", "cp HUGE .", "rm HUGE", "run --mount HUGE -- true"],
)
def test_a_huge_path_is_refused(words):
    done = swarmcache(*(HUGE if word == "HUGE" else word for word in words.split()))

    assert done.returncode
    assert "File name too long" in done.stderr or "more than 4095 bytes" in done.stderr


def test_a_file_whose_path_is_too_long_for_the_cache_can_be_removed(tmp_path):
    directory = tmp_path.joinpath(*["n" * 200] * ((4000 - len(str(tmp_path))) // 201))
    directory.mkdir(parents=True)
    file = directory / ("f" * min(4094 - len(str(directory)), 255))
    file.write_text("content")

    with LocalDaemons(tmp_path) as local:
        local.start_tracker()
        node = local.start_daemon()
        with Client(node.socket) as client:
            assert client.get(file) == str(file)

        assert swarmcache("rm", "--force", file, socket=node.socket).returncode == 0
        assert swarmcache("ls", socket=node.socket).stdout == ""
