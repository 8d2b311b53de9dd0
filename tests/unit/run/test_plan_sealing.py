"""The plan of a job on its way through a launcher that others can read."""

import base64
import os
import subprocess
import sys

import msgspec
import pytest
from cryptography.hazmat.primitives.keywrap import InvalidUnwrap

from swarmcache.run.coordinator.launcher import Launcher
from swarmcache.run.coordinator.swarm import Swarm
from swarmcache.run.logic.coordinator import Coordinator
from swarmcache.run.logic.protocol import Heartbeat, Join, KeyWanted, Options, Plan, PlanKey, encode
from swarmcache.run.plan_sealing import PlanOpener, PlanSealer

SECRET = b"0123456789abcdef" * 4
PLAN = Plan("name", "job", SECRET, Options([], None, False, None), False, [], None, 1)
# An agent that writes its plan's secret and the orders so far to the file that it is given.
AGENT = """
import sys
from swarmcache.run.agent.supervisor import receive_plan
plan, unread = receive_plan()
open(sys.argv[1], "wb").write(plan.secret + b"\\n" + unread)
"""


def test_each_agent_opens_the_plan_with_its_own_reply_alone():
    sealer = PlanSealer(PLAN)
    openers = [PlanOpener(sealer.sealed) for _ in range(3)]
    replies = [sealer.key_for(each.request) for each in openers]

    opened = [[opener.open(reply) for reply in replies] for opener in openers]

    assert opened == [[PLAN, None, None], [None, PLAN, None], [None, None, PLAN]]


def test_the_key_for_one_agent_is_of_no_use_to_another():
    sealer = PlanSealer(PLAN)
    agent, other = PlanOpener(sealer.sealed), PlanOpener(sealer.sealed)
    readdressed = PlanKey(sealer.key_for(other.request).to, sealer.key_for(agent.request).wrapped)

    with pytest.raises(InvalidUnwrap):
        other.open(readdressed)


def test_a_garbled_public_key_gets_no_reply():
    with pytest.raises(ValueError, match=r"(?i)invalid|point"):
        PlanSealer(PLAN).key_for(KeyWanted(b"\4" + bytes(64)))


@pytest.mark.slow
def test_no_line_of_a_launcher_has_the_secret(tmp_path):
    script = 'cd "$1"; exec 3<&0; tee lines <&3 &>fifo & exec "$2" -c "$3" got <fifo'
    os.mkfifo(tmp_path / "fifo")
    command = ["bash", "-c", script, "sh", str(tmp_path), sys.executable, AGENT]
    swarm = Swarm(Coordinator(PLAN, 60), [Launcher(command, ["node"], os.environ)])

    swarm.start()
    swarm.stop()
    with swarm._channels[0].process:  # the product exits instead
        pass

    lines = (tmp_path / "lines").read_bytes()
    assert (tmp_path / "got").read_bytes().startswith(SECRET)
    assert b"SealedPlan" in lines
    assert SECRET not in lines
    assert base64.b64encode(SECRET) not in lines


@pytest.mark.slow
def test_an_agent_keeps_the_orders_that_come_before_its_key(tmp_path):
    sealer, orders = PlanSealer(PLAN), encode(Join("tracker:1")) + encode(Heartbeat())
    for_another = sealer.key_for(PlanOpener(sealer.sealed).request)
    command = [sys.executable, "-c", AGENT, tmp_path / "got"]

    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as agent:
        agent.stdin.write(encode(sealer.sealed) + encode(for_another) + orders)
        agent.stdin.flush()
        request = msgspec.json.decode(agent.stdout.readline(), type=KeyWanted)
        agent.communicate(encode(sealer.key_for(request)))

    assert (tmp_path / "got").read_bytes() == SECRET + b"\n" + orders
