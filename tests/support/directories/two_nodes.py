"""Two real nodes with a file server, and commands about their cached directories."""

import json
import os
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace

import pytest

from swarmcache.engine.wire.snapshot import PACKED_FILE_MAX_BYTES
from tests.support.local_daemons import LocalDaemons

LARGE = PACKED_FILE_MAX_BYTES + 1
USER, OTHER = 54321, 54322


@pytest.fixture(scope="module")
def cluster():
    # Other users cannot enter pytest's directories.
    with TemporaryDirectory(dir="/var/tmp") as name, LocalDaemons(Path(name)) as daemons:
        directory = Path(name)
        directory.chmod(0o755)
        settings = f'[file_servers.nfs]\npaths = ["{name}/sources"]\n[cache]\nmin_age = "0s"\n'
        daemons.start_tracker()
        a, b = (daemons.start_daemon(name, settings) for name in "ab")
        yield SimpleNamespace(sources=directory / "sources", a=a, b=b)


def get(node, path, uid=None):
    return Path(os.fsdecode(node.get(path, uid=uid)[0]))


def run(node, *arguments, code=0):
    done = node.run(*arguments, "--json")
    assert done.returncode == code, done.stderr
    return json.loads(done.stdout)
