"""Requests wait for a daemon that may open few files."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from swarmcache import Client
from swarmcache.engine.client.files import exchanges
from swarmcache.engine.wire.local import Failed
from swarmcache.errors import ReasonCode
from tests.support.local_daemons import COMMAND, LocalDaemons
from tests.support.scripted_daemon import HANG_UP, ScriptedDaemon, caching_in

pytestmark = pytest.mark.slow

LIMIT = 256


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with LocalDaemons(tmp_path_factory.mktemp("descriptors")) as daemons:
        daemons.start_tracker()
        limited = ["sh", "-c", f'ulimit -n {LIMIT}; exec "$@"', "sh", *COMMAND]
        yield daemons.start_daemon(command=limited)


def test_ranks_whose_lists_exceed_the_limit_get_all_files(node, tmp_path):
    lists = [[tmp_path / f"{rank}-{number}" for number in range(100)] for rank in range(4)]
    for path in (path for paths in lists for path in paths):
        path.write_text(path.name)

    with Client(node.socket) as client, ThreadPoolExecutor() as threads:
        answers = [answer for each in threads.map(client.get_many, lists) for answer in each]

    assert {answer.reason for answer in answers} == {""}


@pytest.mark.parametrize(("patience_s", "cached"), [(300.0, True), (0.0, False)])
def test_a_busy_daemon_is_asked_again_but_not_for_ever(tmp_path, monkeypatch, patience_s, cached):
    (path := tmp_path / "file").write_text("data")
    caching = caching_in(tmp_path / "cache")
    monkeypatch.setattr(exchanges, "BUSY_MAX_S", patience_s)

    def answer(asked):
        return [Failed("busy", True), HANG_UP] if asked.connection <= 3 else caching(asked)

    with ScriptedDaemon(tmp_path, answer) as daemon, Client(daemon.path) as client:
        found = client.get(path)

    assert (found.cached, found.reason_code) == (cached, "" if cached else ReasonCode.OVERLOADED)
