"""Real daemons with a ``site.paths`` list."""

import json
import os
import signal
import tempfile
from pathlib import Path

import pytest

from swarmcache.values.path_expansion import user_name
from testbed.box import wait_until
from tests.support.local_daemons import PATIENCE_S, LocalDaemons
from tests.support.trees import put

ME = user_name(os.geteuid())
LIST = "site.paths"


class Site:
    """A tracker, and daemons that share the directory ``sources``."""

    def __init__(self, directory, daemons):
        self.directory, self.daemons = directory, daemons
        self.sources = directory / "sources"

    def settings(self, paths, interval="1h", more=""):
        return (
            f'[file_servers.nfs]\npaths = ["{self.sources}"]\n'
            f'[site]\npaths = {json.dumps(list(map(str, paths)))}\ninterval = "{interval}"\n{more}'
        )

    def start(self, name, *paths, **options):
        return self.daemons.start_daemon(name, self.settings(paths, **options))

    def reload(self, node, name, settings):
        (self.directory / f"config-{name}.toml").write_text(settings)
        node.process.send_signal(signal.SIGHUP)

    def tree(self, name):
        for number in range(4):
            put(self.sources / name / "small" / str(number), 1000)
        put(self.sources / name / "large", 2 << 20)
        return self.sources / name


@pytest.fixture
def site():
    with tempfile.TemporaryDirectory() as name, LocalDaemons(Path(name)) as daemons:
        Path(name).chmod(0o755)
        daemons.start_tracker("[tracker]\nmetrics = '127.0.0.1:0'\n")
        yield Site(Path(name), daemons)


def copy_of(node, path):
    return node.cache_dir / ME / path.relative_to("/")


def pins(node):
    """The owners of the pins of each pinned file and directory."""
    return {Path(it["path"]): it["pinned_by"] for it in node.listed("-d") if it["pinned_by"]}


def wait_for_log(node, text, count=1):
    wait_until(lambda: node.said().count(text) >= count, PATIENCE_S, repr(text))
