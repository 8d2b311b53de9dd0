"""A process does not import the slow modules that it has no use for."""

import subprocess
import sys

import pytest

from swarmcache.engine.commands.fast_parser import COMMANDS
from testbed.fork_server import NO_CERTIFICATES

WITHOUT_TYPER = [module for module, *_ in COMMANDS.values()]
HELPERS = ["run.agent.supervisor", "run.fetcher.main", "run.server.main", "peer", "tracker"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("modules", "unwanted"),
    [
        pytest.param(
            ["cli", *WITHOUT_TYPER, *HELPERS],
            {"typer", "importlib.metadata", "prometheus_client"},
            id="servers and jobs",
        ),
        pytest.param(
            ["run.commands.main", "tools.cache.killed_beside_caches", "tools.status.head_node"],
            {"aiohttp", "swarmcache.store.records.record"},
            id="the coordinator, ls and status",
        ),
        pytest.param(
            ["engine.client.files.siblings", "engine.terminal.layout", "system.logic.copy_modes"],
            {"dataclasses", "msgspec"},
            id="the records of get",
        ),
    ],
)
def test_slow_modules_stay_out(modules, unwanted):
    names = ", ".join(f"swarmcache.{module}" for module in modules)
    script = f"import sys, {names}; print(*sys.modules)"

    output = subprocess.check_output([sys.executable, "-c", script], text=True, env=NO_CERTIFICATES)

    assert set(output.split()) & unwanted == set()
