"""The head's commands with a real tracker and 100 simulated nodes, one of which hangs."""

import asyncio
import json
import os
import re
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, contextmanager
from functools import partial
from threading import Event

import pytest

from swarmcache.engine.commands.app import run
from swarmcache.engine.config import load
from swarmcache.engine.net import rpc
from swarmcache.engine.net.http import serving_http
from swarmcache.engine.net.lifecycle import cluster_keyring
from swarmcache.engine.net.link import client_session
from swarmcache.engine.wire import control
from swarmcache.tools.status import node_queries
from swarmcache.values.units import HostPort
from swarmcache.values.usage import Use
from testbed.box import wait_until
from tests.support.local_daemons import PATIENCE_S, LocalDaemons

pytestmark = pytest.mark.slow

GIB = 1 << 30
NODES, HANGING, FULLEST = 100, 50, 99
SILENCE_S = 12.0  # the nodes share one thread, which may get a twentieth of a core
PATH = b"/nfs/\x1b[2J\xff"


def usage_of(number):
    if number == FULLEST:
        return {"eve\x1b[2J": {Use.OUTPUTS: 900 * GIB}, "ann": {Use.IDLE: 5000 * GIB}}
    return {"ann": {Use.CLAIMED: number << 20}}


def answer_of(number, query):
    if isinstance(query, control.ReportUsage):
        return control.UsageReported([control.UserUsage(*it) for it in usage_of(number).items()])
    if isinstance(query, control.ForgetReplicas):
        return control.ReplicasForgotten(1, GIB)
    users = [control.ReplicaUser("ann", Use.CLAIMED, "job \x1b[2J")]
    return control.ReplicasSurveyed([control.HeldReplica(bytes(32), PATH, GIB, 1.0, users)])


async def serve(number, channel):
    """Like a node whose disk hangs, the hanging one still answers pings."""
    query = await channel.receive()
    if number != HANGING:
        channel.send(answer_of(number, query))
        await channel.receive()
        channel.send(control.Answered())
    await channel.receive()


async def simulate(config, ending):
    keyring, beats = cluster_keyring(config), []
    async with client_session() as session, AsyncExitStack() as stack:
        for number in range(NODES):
            server = rpc.Rpc(session, keyring, None, asyncio.create_task)
            server.serve("admin", control.decode_from_admin, partial(serve, number))
            listen = serving_http(server.application, HostPort("127.0.0.1", 0))
            node = str(await stack.enter_async_context(listen))

            address = control.NodeAddress(node, 1, f"node{number}.cluster")
            client = rpc.Rpc(session, keyring, address, asyncio.create_task)
            call = client.call(str(config.cluster.tracker), "tracker", control.decode_from_tracker)
            tracker = await stack.enter_async_context(call)
            tracker.send(control.Register(address, time.monotonic()))
            usage = {use: size for it in usage_of(number).values() for use, size in it.items()}
            tracker.send(control.Heartbeat(time.monotonic(), usage=usage))
            beats.append((tracker, usage))

        while not ending.is_set():
            for tracker, usage in beats:
                tracker.send(control.Heartbeat(time.monotonic(), usage=usage))
            await asyncio.sleep(0.5)
        await stack.aclose()
        await asyncio.wait(asyncio.all_tasks() - {asyncio.current_task()}, timeout=PATIENCE_S)


@contextmanager
def simulated_nodes(config):
    ending = Event()
    with ThreadPoolExecutor(1) as thread:
        nodes = thread.submit(asyncio.run, simulate(config, ending))
        try:
            yield
        finally:
            ending.set()
            nodes.result()


@pytest.fixture
def on_head(tmp_path, capfd, monkeypatch):
    monkeypatch.setenv("COLUMNS", "200")
    (secret := tmp_path / "secret").touch(0o600)
    secret.write_text(os.urandom(16).hex())
    settings, file = f'[cluster]\nsecret_file = "{secret}"\n', tmp_path / "head.toml"

    def run_it(*arguments):
        capfd.readouterr()
        return run([*arguments, f"--config={file}"]), *capfd.readouterr()

    def have_reported():
        statistics = json.loads(run_it("status", "--tracker", "--json")[1])
        return statistics["nodes"] == NODES

    with LocalDaemons(tmp_path) as local:
        tracker = local.start_tracker(settings).address
        file.write_text(f'{settings}tracker = "{tracker}"\n[daemon]\nsocket = "{tmp_path}/none"\n')
        with simulated_nodes(load({}, {}, file)):
            wait_until(have_reported, PATIENCE_S, "all nodes")
            yield run_it


def test_status_names_node_user_and_reason_and_the_hanging_node(on_head, monkeypatch):
    monkeypatch.setattr(rpc, "USAGE_MAX_S", SILENCE_S)
    monkeypatch.setattr(node_queries, "ASKING_MAX_S", 3600.0)
    monkeypatch.setattr(rpc, "PAGE_MAX_S", 3600.0)  # the test times out if status waits for this

    code, out, err = on_head("status")

    assert (code, err) == (0, "")
    assert f"Cannot ask node{HANGING} about users: it has not answered within 12 s" in out
    _, nodes, users, _ = (part.splitlines()[1:] for part in out.split("\n\n"))
    assert [row.split()[0] for row in nodes] == [f"node{FULLEST - rank}" for rank in range(5)]
    assert re.search(r"900.0 GiB outputs +eve\\x1b\[2J: 900.0 GiB outputs", nodes[0])
    assert re.match(r"eve\\x1b\[2J +900.0 GiB +900.0 GiB outputs +node99: 900.0 GiB +1", users[0])
    assert re.match(r"ann +4.7 GiB +4.7 GiB claimed +node98: 98.0 MiB +97$", users[1])


def test_status_asks_the_fullest_nodes_first_and_counts_the_rest(on_head, monkeypatch):
    monkeypatch.setattr(node_queries, "ASKING_MAX_S", 0.0)
    monkeypatch.setattr(node_queries, "NODES_MAX", 1)

    def users():
        return json.loads(on_head("status", "--json")[1])["users"]

    wait_until(lambda: len(users()["shares"]) == 2, PATIENCE_S, "the heartbeat of the fullest")
    assert [each["kept_bytes"] for each in users()["shares"]] == [900 * GIB, 0]
    assert "No time was left to ask 99 nodes about users" in on_head("status")[1]


def test_replicas_and_forget_reach_all_other_nodes(on_head, monkeypatch):
    monkeypatch.setattr(rpc, "PAGE_MAX_S", SILENCE_S)
    complaint = f"swarmcache: cannot query node{HANGING}.cluster: it has sent nothing for 12 s\n"

    code, out, err = on_head("replicas")
    assert (code, err) == (1, complaint)
    assert re.search(r"1.0 GiB +99 +1s +ann: claimed by job \\x1b\[2J +/nfs/\\x1b\[2J\\xff", out)

    code, out, err = on_head("forget", "--user=ann")
    assert (code, out.count("1 files dropped"), err) == (1, NODES - 1, complaint)
    assert on_head("forget", "--node=node7") == (
        0,
        "node7.cluster: 1 files dropped, 1.0 GiB; 0 kept\n",
        "",
    )
