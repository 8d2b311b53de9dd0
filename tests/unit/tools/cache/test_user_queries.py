"""The limits on the ``replicas`` and ``forget`` of a user who is no admin."""

import asyncio
import os
from unittest.mock import AsyncMock, Mock

import pytest

from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire.control import ForgetReplicas, ReportUsage, SurveyReplicas
from swarmcache.engine.wire.local import AskNodes
from swarmcache.errors import LocalError
from swarmcache.tools.cache import admin_handler
from swarmcache.tools.cache.user_queries import UserQueries
from swarmcache.tools.logic import user_queries as rules
from swarmcache.tools.logic.user_queries import Allowances, QueryRefused, narrowed

ANN = User(os.geteuid() + 1001, "ann")


def context():
    made = Mock(gossip=None, on_disk=AsyncMock(return_value=[ANN.name]))
    made.address.node = "here:1"
    made.pending.cluster_status = AsyncMock(return_value=({"nodes": [{"node": "there:1"}]}, ""))
    return made


def relay(monkeypatch, request, *, serves_users=True):
    """The nodes and the query that Ann's request is passed on with, and what she is told."""
    monkeypatch.setattr(admin_handler, "ask_each", ask_each := AsyncMock())
    connection = Mock(user=ANN, on_closed={}, drained=AsyncMock())
    handler = admin_handler.AdminHandler(context(), Mock(), Mock(), serves_users=serves_users)
    asyncio.run(handler.handle(connection, request, []))
    return *ask_each.call_args.args[:2], [call.args[0] for call in connection.send.call_args_list]


def test_the_daemon_sets_the_user_and_calls_only_nodes_of_its_cluster(monkeypatch):
    request = AskNodes(["here:1", "there:1", "there:22"], ForgetReplicas(force=True, caller_uid=0))

    nodes, query, told = relay(monkeypatch, request)

    assert nodes == {"here:1", "there:1"}
    assert query == ForgetReplicas(users=["ann"], force=True, caller_uid=ANN.uid)
    assert [silent.node for silent in told] == ["there:22"]


def test_the_daemon_of_a_job_serves_no_other_user(monkeypatch):
    with pytest.raises(QueryRefused, match="only root"):
        relay(monkeypatch, AskNodes(["here:1"], SurveyReplicas()), serves_users=False)


@pytest.mark.parametrize(
    "query", [ReportUsage(), SurveyReplicas(users=["bob"]), ForgetReplicas(users=["ann", "bob"])]
)
def test_a_query_about_others_is_refused(query):
    with pytest.raises(QueryRefused, match="other users"):
        narrowed(query, ANN.uid, ANN.name)


def answer(pages):
    async def collect():
        confined = UserQueries(context()).confined(ANN.uid, ANN.name, lambda _: pages)
        return [page async for page in confined]

    return asyncio.run(collect())


def test_the_text_of_a_nodes_error_does_not_reach_the_user():
    async def pages():
        yield "a page"
        raise LocalError("cannot read /cache/bob/secret")

    with pytest.raises(QueryRefused) as refusal:
        answer(pages())
    assert "bob" not in str(refusal.value)


def test_a_long_query_ends_with_the_allowance(monkeypatch):
    worked_s = []
    monkeypatch.setattr("swarmcache.tools.cache.user_queries.now_s", lambda: sum(worked_s))

    async def pages():
        for _ in range(100):
            worked_s.append(rules.ALLOWANCE_S / 10)
            yield "a page"

    with pytest.raises(QueryRefused, match="used up"):
        answer(pages())
    assert len(worked_s) == 11


async def test_refused_queries_do_not_delay_the_refill(monkeypatch):
    clock_s = [0.0]
    monkeypatch.setattr("swarmcache.tools.cache.user_queries.now_s", lambda: clock_s[0])
    queries = UserQueries(context())
    queries._allowances.charge(ANN.uid, rules.ALLOWANCE_S + 1, 0.0)

    for _ in range(10):
        with pytest.raises(QueryRefused, match="try again in 21 s"):
            await anext(queries.confined(ANN.uid, ANN.name, Mock()))

    queries._allowances.check(ANN.uid, 21.0)


def test_an_allowance_is_per_user_and_refills_only_to_its_size():
    allowances, later_s = Allowances(), 1e6
    for now_s in (0.0, later_s):
        allowances.check(1, now_s)
        allowances.charge(1, rules.ALLOWANCE_S + 1, now_s)
        with pytest.raises(QueryRefused, match="used up"):
            allowances.check(1, now_s)
        allowances.check(2, now_s)
    allowances.check(1, later_s + 2 / rules.REFILL_RATE)


def test_an_allowance_is_used_up_with_its_last_second():
    allowances = Allowances()
    allowances.charge(1, rules.ALLOWANCE_S, 0.0)

    with pytest.raises(QueryRefused, match="try again in 1 s"):
        allowances.check(1, 0.0)


def test_running_queries_are_limited_for_each_user_and_for_all():
    allowances = Allowances()
    for _ in range(rules.OF_USER_MAX):
        allowances.begin(0)
    with pytest.raises(QueryRefused, match="of your queries"):
        allowances.begin(0)

    for uid in range(rules.OF_USER_MAX, rules.OF_ALL_MAX):
        allowances.begin(uid)
    with pytest.raises(QueryRefused, match="queries of users"):
        allowances.begin(1)

    allowances.end(0)
    allowances.begin(0)
