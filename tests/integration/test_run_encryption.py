"""`run` with ``cluster.encryption = "require"`` in the settings of its host only."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from swarmcache.commands.run import main
from swarmcache.commands.run.messages import Options
from tests.support.local_daemons import LocalDaemons

REQUIRE = '[cluster]\nencryption = "require"\n'


def test_all_nodes_are_told_to_require_it(tmp_path, monkeypatch):
    (tmp_path / "config.toml").write_text(REQUIRE)
    monkeypatch.setenv("SWARMCACHE_CONFIG", str(tmp_path / "config.toml"))
    monkeypatch.setenv("SWARMCACHE_SOCKET", str(tmp_path / "no-daemon"))

    plan, _ = main._prepare("n1,n2", Options([], None, False, None))

    assert plan.options.encrypt


@pytest.mark.slow
def test_a_running_daemon_that_does_not_encrypt_is_reported(tmp_path):
    command = [Path(sys.executable).with_name("swarmcache"), "run", "true"]
    environ = {"PATH": os.defpath, "SWARMCACHE_CLUSTER__ENCRYPTION": "require"}
    with LocalDaemons(tmp_path) as local:
        environ["SWARMCACHE_SOCKET"] = str(local.start_daemon().socket)

        done = subprocess.run(command, env=environ, capture_output=True, text=True, check=True)

    assert '"require" is not met: the daemon that is running on this node does not' in done.stderr
