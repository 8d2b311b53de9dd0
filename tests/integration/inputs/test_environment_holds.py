"""The parts of an environment do not evict each other."""

import os

import pytest

from swarmcache.api import Client
from tests.support.engine.client.tight_cache import TIGHT
from tests.support.local_daemons import LocalDaemons
from tests.support.swarm_helpers import MIB
from tests.support.trees import put

pytestmark = pytest.mark.slow


def test_a_base_python_does_not_evict_its_environment(tmp_path):
    base, env = tmp_path / "base", tmp_path / "env"
    for prefix in (base, env):
        (prefix / "bin").mkdir(parents=True)
        (prefix / "lib").mkdir()
    put(base / "bin/python3.11", 100).chmod(0o755)
    put(base / "lib/python3.11/os.py", 6 * MIB)
    put(env / "lib/large", 6 * MIB)
    (env / "bin/python").symlink_to(base / "bin/python3.11")
    (env / "pyvenv.cfg").write_text(f"home = {base}/bin\nversion = 3.11.2\n")

    with LocalDaemons(tmp_path) as local:
        local.start_tracker()
        node = local.start_daemon(settings=TIGHT)
        node.get(env)
        node.wait_until_idle()

        with Client(node.socket) as client:
            answer = client.env(env)

        assert answer.cached, answer.reason
        assert os.path.realpath(f"{answer}/lib/large", strict=True).startswith(str(node.cache_dir))
