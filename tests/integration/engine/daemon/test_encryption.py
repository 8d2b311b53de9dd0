"""``cluster.encryption`` with real servers on loopback."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from swarmcache.engine.config import load
from swarmcache.engine.net.metrics import daemon_metrics, tracker_metrics
from swarmcache.engine.wire import noise
from swarmcache.errors import ConfigError
from swarmcache.run.logic.protocol import Options, Plan, Stop, encode
from swarmcache.run.running_daemon import refusal
from swarmcache.tools.doctor import checks
from swarmcache.tools.doctor.cluster_checks import (
    check_connections,
    check_encryption_setting,
    check_ports,
)
from swarmcache.tools.doctor.findings import Finding, Note
from swarmcache.values.locations import swarm_prefix
from testbed import fork_server
from testbed.box import wait_until
from tests.support.local_daemons import COMMAND, PATIENCE_S, LocalDaemons, LocalNode, Server
from tests.support.relay import DAMAGES

pytestmark = pytest.mark.slow

SWARMCACHE = str(Path(sys.executable).with_name("swarmcache"))

# A daemon that damages the first two records of one response, as the file argv[1] says.
DAMAGING = f"""
import pathlib, sys
sys.path.insert(0, {str(fork_server.REPOSITORY)!r})
from swarmcache.cli import main
from swarmcache.engine.net.chunk_server import ChunkServer
from tests.support.relay import DAMAGES
order, send = pathlib.Path(sys.argv.pop(1)), ChunkServer._send_paced

def send_damaged(self, sock, data):
    try:
        name = order.rename(order.with_suffix(".done")).read_text()
    except FileNotFoundError:
        return send(self, sock, data)
    data, size = bytes(data), 65535
    send(self, sock, DAMAGES[name](data[:size], data[size : 2 * size]))
    if name == "closed":
        raise ConnectionAbortedError
    send(self, sock, data[2 * size :])

ChunkServer._send_paced = send_damaged
sys.exit(main())
"""


class Site(LocalDaemons):
    """Servers with a secret, and a directory that counts as a file server."""

    def __init__(self, directory):
        super().__init__(directory)
        self.directory, self.export = directory, directory / "export"
        self.export.mkdir()
        (directory / "secret").touch(mode=0o600)
        (directory / "secret").write_text(os.urandom(32).hex())

    def settings(self, mode):
        return (
            f'[cluster]\nsecret_file = "{self.directory}/secret"\nencryption = "{mode}"\n'
            f'[file_servers.nfs]\npaths = ["{self.export}"]\n'
        )

    def restart_tracker(self, mode):
        self.tracker.end()
        config = self.directory / "config-tracker.toml"
        config.write_text(self.settings(mode))
        options = ["--listen", self.tracker.address, "--state-dir", self.directory / "state"]
        self.tracker = Server(self.directory / "again.log", "tracker", "--config", config, *options)
        self._stack.callback(self.tracker.kill)

    def start_refused(self, name, mode):
        tracker, settings = self.tracker.address, self.settings(mode)
        node = LocalNode(self.directory, name, tracker, settings, None, COMMAND, None)
        self._stack.callback(node.kill)
        return node

    def transfer(self, first, second, between=lambda: None):
        """Returns how many bytes the second node read from the file server."""
        file = self.export / os.urandom(4).hex()
        file.write_bytes(os.urandom(600_000))
        first.get(file)
        before_bytes = second.status()["node"]["read_bytes"]
        between()
        (copy,) = second.get(file)
        assert Path(os.fsdecode(copy)).read_bytes() == file.read_bytes()
        return second.status()["node"]["read_bytes"] - before_bytes


@pytest.fixture
def site(tmp_path):
    with Site(tmp_path) as site:
        yield site


def sees(node, other):
    members = {each["node"]: each["state"] for each in node.status()["members"]}
    return members.get(other.address) == "alive"


def sample(metrics, name, **labels):
    wanted = f"swarmcache_{name}", labels
    (value,) = (it.value for metric in metrics for it in metric.samples if it[:2] == wanted)
    return value


def doctor(node, site, name):
    done = node.run("doctor", "--json", "--config", site.directory / f"config-{name}.toml")
    return json.loads(done.stdout)


def test_a_cluster_moves_from_off_to_require_and_its_nodes_share_at_every_step(site):
    site.start_tracker(site.settings("off"))
    nodes = {name: site.start_daemon(name, site.settings("off")) for name in "ab"}
    for mode in ("prefer", "require"):
        site.restart_tracker(mode)
        for name in "ab":
            nodes[name].end()
            nodes[name] = site.start_daemon(name, site.settings(mode))
            a, b = nodes.values()
            wait_until(lambda a=a, b=b: sees(a, b) and sees(b, a), PATIENCE_S, "gossip")
            b.wait_for_tracker()
            assert site.transfer(a, b) == 0
            if (mode, name) == ("prefer", "a"):
                said = a.run("status").stdout.decode()
                assert "on the tracker: prefer; 1 node with a plain connection" in said
                note = {"what": "nodes that do not encrypt: 1", "where": b.address}
                assert note in doctor(a, site, "a")["notes"]
                status = a.status()
                assert sample(tracker_metrics(status["cluster"]), "plain_nodes") == 1
                counted = sample(daemon_metrics(status["node"]), "connections_total", kind="plain")
                assert counted == status["node"]["connections"]["plain"] >= 2

    status = b.status()
    assert [each["encrypted"] for each in status["cluster"]["nodes"]] == [True, True]
    assert status["node"]["connections"]["plain"] == status["cluster"]["connections"]["plain"] == 0
    assert not any(status["cluster"]["statistics"]["fallbacks"].values())


def test_a_plain_node_is_refused_with_the_cause_on_both_sides(site):
    tracker = site.start_tracker(site.settings("require"))
    member = site.start_daemon("a", site.settings("require"))
    plain = site.start_refused("b", "off")

    wait_until(
        lambda: "the other side requires encryption" in plain.said(), PATIENCE_S, "the cause"
    )
    wait_until(lambda: "encryption is required here" in tracker.said(), PATIENCE_S, "the cause")
    (rejected,) = member.status()["cluster"]["turned_away"]
    assert rejected["node"] == plain.address
    for node, name in ((member, "a"), (plain, "b")):
        assert any("cluster.encryption" in it["do"] for it in doctor(node, site, name)["wrong"])


def test_a_rejected_node_stays_out_of_failover_after_a_restart_and_is_named(site):
    site.start_tracker(site.settings("prefer"))
    member = site.start_daemon("a", site.settings("prefer"))
    other = site.start_daemon("b", site.settings("prefer"))
    plain = site.start_daemon("c", site.settings("off"))
    stored = plain.cache_dir / ".swarmcache" / "rejected"
    member.end()
    member = site.start_daemon("a", site.settings("require"))
    wait_until(lambda: sees(plain, other) and sees(other, member), PATIENCE_S, "gossip")
    site.restart_tracker("require")
    wait_until(stored.exists, PATIENCE_S, "the rejection")
    site.tracker.end()
    plain.end()
    (stored.parent / "peers").write_text(f"epoch 1\n{other.address}\n{member.address}\n")
    wait_until(lambda: member.status()["cluster"], PATIENCE_S, "an acting tracker")

    plain = site.start_refused("c", "off")

    def named():
        return plain.address in member.status()["node"]["gossip"]["plain_nodes"]

    wait_until(lambda: named() and sees(plain, other), PATIENCE_S, "gossip")
    said = " ".join(member.run("status").stdout.decode().split())
    assert f"{plain.address} (heard" in said and "0 nodes with a plain" not in said
    report = doctor(member, site, "a")
    assert any(plain.address in it["where"] for it in report["wrong"] if "clear" in it["what"])
    assert not any("all connected nodes encrypt" in it["what"] for it in report["notes"])
    assert "no failover, because the tracker has rejected" in plain.status()["reason"]

    site.restart_tracker("prefer")
    wait_until(lambda: not stored.exists(), PATIENCE_S, "the acceptance")


def test_a_node_names_the_rejected_nodes_while_the_tracker_is_down(site):
    site.start_tracker(site.settings("require"))
    early = site.start_daemon("a", site.settings("require"))
    plain = site.start_refused("c", "off")
    for name in "ab":  # one learns it from a heartbeat, and the other as it registers
        node = early if name == "a" else site.start_daemon(name, site.settings("require"))
        wait_until(lambda n=node: n.status()["node"]["rejected_nodes"], PATIENCE_S, "the list")

    site.tracker.end()

    wait_until(lambda: not node.status()["node"]["tracker_connected"], PATIENCE_S, "the loss")
    (wrong,) = (it for it in doctor(node, site, "b")["wrong"] if "in clear" in it["what"])
    assert wrong["where"] == plain.address
    plain.end()
    site.restart_tracker("require")
    wait_until(lambda: not node.status()["node"]["rejected_nodes"], PATIENCE_S, "an empty list")


def test_nodes_that_refuse_each_other_are_named_until_one_is_converted(site):
    site.start_tracker(site.settings("prefer"))
    a = site.start_daemon("a", site.settings("require"))
    b = site.start_daemon("b", site.settings("off"))

    for holder, node in ((a, b), (b, a)):  # only one of them dials
        assert site.transfer(holder, node) > 0
        warning = f"peer {holder.address} is unreachable"
        wait_until(lambda n=node, w=warning: w in n.said(), PATIENCE_S, "the warning")
        assert "Only one of the two nodes encrypts" in node.said()
    for node, name in ((a, "a"), (b, "b")):
        (wrong,) = (it for it in doctor(node, site, name)["wrong"] if "encrypt" in it["what"])
        assert wrong["where"] == b.address

    b.end()
    site.start_daemon("b", site.settings("prefer"))
    assert not any("encrypt" in it["what"] for it in doctor(a, site, "a")["wrong"])


def cluster_of(trackers, **modes):
    nodes = [{"node": n, "encrypted": it != "off", "encryption": it} for n, it in modes.items()]
    return {"encryption": trackers, "nodes": nodes}


@pytest.mark.parametrize(("trackers", "named"), [("prefer", []), ("require", ["b"])])
def test_doctor_names_the_nodes_that_are_left_at_prefer(trackers, named):
    found = check_connections(None, cluster_of(trackers, a="require", b="prefer"))
    assert [each.where for each in found if isinstance(each, Finding)] == named


@pytest.mark.parametrize(
    ("connected", "age_s", "listed", "named", "claims"),
    [
        (False, 600, None, True, False),
        (False, 1, "nodes", False, False),
        (True, 1, None, True, False),
        (True, 1, "turned_away", False, True),
        (True, 600, None, False, True),
    ],
)
def test_doctor_names_the_plain_nodes_that_no_tracker_reports(
    connected, age_s, listed, named, claims
):
    node = {"encryption": "require", "tracker": "head", "tracker_connected": connected}
    node |= {"connections": {"plain": 0, "refused": 0}, "gossip": {"plain_nodes": {"b": age_s}}}
    cluster = cluster_of("require", a="require")
    if listed:
        cluster[listed] = [{"node": "b", "encrypted": True}]

    found = [*check_connections(node, cluster)]

    assert any(it.where.startswith("b (heard") for it in found) == named
    assert any(it.what == "all connected nodes encrypt" for it in found) == claims


@pytest.mark.parametrize(("mode", "blamed"), [("off", []), ("prefer", ["b"])])
def test_doctor_blames_no_firewall_for_refused_gossip(mode, blamed):
    status = {
        "node": {"address": "a", "encryption": "require"},
        "members": [{"node": "b", "state": "dead"}],
        "cluster": cluster_of("prefer", a="require", b=mode),
    }
    assert [each.where for each in check_ports(status)] == blamed


@pytest.mark.parametrize("with_daemon", [False, True])
def test_doctor_on_the_head_notices_a_tracker_that_was_not_restarted(
    site, monkeypatch, with_daemon
):
    tracker = site.start_tracker(site.settings("off"))
    socket = site.start_daemon("a", site.settings("prefer")).socket if with_daemon else None
    monkeypatch.setattr(checks, "is_head", lambda _: True)  # although it is on loopback
    config = site.directory / "head.toml"

    for mode, count in (("prefer", 1), ("off", 0)):
        settings = site.settings(mode).replace("]\n", f']\ntracker = "{tracker.address}"\n', 1)
        config.write_text(
            f'{settings}[daemon]\nsocket = "{socket or site.directory / "none"}"\n'
            f'[cache]\ndir = "{site.directory}/unused"\n'
        )
        wrong = [each.what for each in checks.examine(socket, config).findings]
        assert sum("tracker runs with cluster.encryption" in it for it in wrong) == count, wrong


@pytest.mark.parametrize(("mode", "works"), [("prefer", True), ("off", False)])
def test_a_command_without_a_daemon_follows_the_setting(site, mode, works):
    tracker = site.start_tracker(site.settings("require"))
    config = site.directory / "head.toml"
    settings = site.settings(mode).replace("]\n", f']\ntracker = "{tracker.address}"\n', 1)
    config.write_text(f'{settings}[daemon]\nsocket = "{site.directory}/none"\n')

    done = fork_server.run(
        [*COMMAND, "status", "--config", config], capture_output=True, text=True, env={}
    )

    assert ("Encryption on the tracker: require" in done.stdout) == works, done.stderr
    assert ("requires encryption" in done.stderr) != works


def test_a_file_arrives_whole_after_a_damaged_record(site):
    site.start_tracker(site.settings("require"))
    order = site.directory / "damage"
    command = [sys.executable, "-c", DAMAGING, order]
    holder = site.start_daemon("holder", site.settings("require"), command=command)
    for name in DAMAGES:
        receiver = site.start_daemon(name, site.settings("require"))
        site.transfer(holder, receiver, lambda name=name: order.write_text(name))
        assert not order.exists()
        assert not any(peer["distrusted"] for peer in receiver.status()["node"]["peers"])
        receiver.kill()


def test_with_off_no_process_loads_cryptography(site):
    servers = [
        site.start_tracker(site.settings("off"), command=[*COMMAND]),
        site.start_daemon("a", site.settings("off"), command=[*COMMAND]),
    ]
    other = site.start_daemon("b", site.settings("prefer"))
    assert site.transfer(servers[1], other) == site.transfer(other, servers[1]) == 0

    maps = [Path(f"/proc/{each.process.pid}/maps").read_text() for each in (*servers, other)]
    assert ["/cryptography/" in each for each in maps] == [False, False, True]


@pytest.mark.parametrize(
    ("mode", "version", "noted"),
    [("require", "49.0.0", True), ("require", "50.0.0", False), ("off", "49.0.0", False)],
)
def test_doctor_notes_a_library_that_encrypts_slowly(site, monkeypatch, mode, version, noted):
    monkeypatch.setattr(noise, "cryptography", SimpleNamespace(__version__=version))
    (site.directory / "config.toml").write_text(site.settings(mode))

    found = [*check_encryption_setting(load({}, {}, site.directory / "config.toml"))]

    assert [(type(it), it.where) for it in found] == [(Note, f"cryptography {version}")] * noted


def run_encrypted(socket):
    command = [SWARMCACHE, "run", "--encrypt", "--", SWARMCACHE, "status", "--json"]
    environ = {"PATH": "/usr/bin:/bin", "SWARMCACHE_SOCKET": str(socket)}
    environ["SWARMCACHE_CLUSTER__ENCRYPTION"] = "off"  # the option overrides it
    return subprocess.run(command, env=environ, capture_output=True, text=True, check=False)


def test_the_swarm_of_run_requires_encryption(tmp_path):
    done = run_encrypted(tmp_path / "no-daemon")

    assert done.returncode == 0, done.stderr
    status = json.loads(done.stdout)
    assert status["node"]["encryption"] == status["cluster"]["encryption"] == "require"
    assert [each["encrypted"] for each in status["cluster"]["nodes"]] == [True]


@pytest.mark.parametrize("mode", ["prefer", "require"])
def test_run_uses_a_permanent_daemon_only_if_it_requires_encryption(site, mode):
    site.start_tracker(site.settings("require"))
    node = site.start_daemon("a", site.settings(mode))

    done = run_encrypted(node.socket)

    if mode == "require":
        assert json.loads(done.stdout)["node"]["address"] == node.address
    else:
        assert (done.returncode, done.stdout) == (1, "")
        assert "running on this node does not require encryption" in done.stderr


@pytest.mark.parametrize(
    ("node", "cluster", "cause"),
    [
        ({"encryption": "off"}, {}, "the daemon that is running"),
        ({"encryption": "require"}, {"encryption": "prefer"}, "the tracker of this node's daemon"),
    ],
)
def test_run_trusts_no_cluster_that_may_have_a_plain_node(node, cluster, cause):
    assert cause in refusal({"node": node, "cluster": cluster, "reason": "down"})


def test_a_job_is_told_of_a_permanent_daemon_on_another_of_its_nodes(site):
    node = site.start_daemon("a")
    options = Options([], bytes(site.export), False, None, encrypt=True)
    plan = Plan(
        f"{swarm_prefix(os.geteuid())}test-{os.urandom(4).hex()}",
        "7",
        bytes(32).hex().encode(),
        options,
        True,
        [],
        None,
        1,
    )

    done = subprocess.run(
        [sys.executable, "-c", "from swarmcache.run.agent.supervisor import main; main()"],
        input=encode(plan) + encode(Stop()),
        env={"SWARMCACHE_SOCKET": str(node.socket)},
        capture_output=True,
        check=True,
    )

    assert b"--encrypt does not cover the permanent daemon" in done.stdout


@pytest.mark.parametrize("value", ["true", '"on"', '"required"'])
def test_an_unclear_setting_is_refused(value, tmp_path):
    (tmp_path / "config.toml").write_text(f"[cluster]\nencryption = {value}\n")
    with pytest.raises(ConfigError, match='expected "off", "prefer" or "require"'):
        load({}, {}, tmp_path / "config.toml")
