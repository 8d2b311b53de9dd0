"""The dashboard's document, for a tracker that is driven by messages."""

import msgspec
import pytest

from swarmcache.engine.logic.tracker import nodes
from swarmcache.engine.logic.tracker.events import NodeLost, NodeRejected
from swarmcache.engine.wire.control import (
    PROGRESS_MAX,
    Heartbeat,
    Join,
    NodeAddress,
    NodeIncrease,
    Register,
    Replicas,
    ReportCorrupt,
)
from swarmcache.errors import Incompatible
from swarmcache.tools.logic.overview import (
    LONG_WAIT_S,
    LOST_WARNING_S,
    OVERDUE_S,
    PERCENTS_MAX,
    TRANSFERS_MAX,
    Overview,
)
from swarmcache.values.file_servers import user_mount_name
from tests.support.engine.daemon.tracker_bench import FILE, MIB, OTHER, SERVER, WALL_OFFSET_S, Bench


class Watched(Bench):
    def __init__(self, slots_max=1):
        super().__init__(slots_max=slots_max)
        self.overview = Overview("default", "1.0", self.state.view(), WALL_OFFSET_S, self.now_s)

    def describe(self):
        return self.overview.describe(self.state.view(), self.now_s)

    def conditions(self):
        return {row.address: row.condition for row in self.describe().nodes}

    def warnings(self):
        return {alert.title: alert.subjects for alert in self.describe().warnings}

    def register(self, name, **fields):
        self.say(name, Register(NodeAddress(name, 7382), self.now_s, **fields))


@pytest.fixture
def bench():
    return Watched()


def test_each_node_has_the_most_serious_condition_that_applies(bench):
    bench.connect("idle", "busy", "disk", "hung", "dead")
    bench.wait_until(bench.now_s + OVERDUE_S + 1, "idle", "busy", "disk", "dead")
    bench.join("busy", "disk")
    bench.say("disk", Heartbeat(bench.now_s, disks_lost=1))
    bench.lose("dead")

    assert bench.conditions() == {
        "idle": "idle",
        "busy": "transferring",
        "disk": "disk_failed",
        "hung": "silent",
        "dead": "lost",
    }
    assert bench.warnings() == {
        "1 node lost in the last hour": ["dead"],
        "1 node not responding": ["hung"],
        "1 node with a failed cache disk": ["disk"],
    }


def test_a_lost_node_is_a_warning_for_an_hour_and_a_row_for_a_day(bench):
    bench.connect("a")
    bench.lose("a")
    lost_s, view = bench.now_s, bench.state.view()

    def seen_after(delay_s):
        document = bench.overview.describe(view, lost_s + delay_s)
        return len(document.warnings), len(document.nodes)

    assert seen_after(LOST_WARNING_S - 1) == (1, 1)
    assert seen_after(LOST_WARNING_S + 1) == (0, 1)
    assert seen_after(nodes.LOST_S + 1) == (0, 0)


def test_a_node_that_returns_is_no_longer_lost(bench):
    bench.connect("a")
    bench.lose("a")
    bench.connect("a")

    assert [row.condition for row in bench.describe().nodes] == ["idle"]
    assert bench.warnings() == {}


def test_only_the_latest_lost_nodes_are_kept(bench, monkeypatch):
    monkeypatch.setattr(nodes, "LOST_MAX", 2)
    for name in "abc":
        bench.connect(name)
        bench.lose(name)

    assert bench.conditions() == {"b": "lost", "c": "lost"}


def test_a_transfer_has_the_progress_of_the_nodes_that_report_it(bench):
    bench.connect("done", "half", "new", "busy")
    bench.join("done", "half", "new", "busy")
    bench.say("done", Replicas([FILE]))
    bench.say("half", Heartbeat(bench.now_s, progress={FILE: 50, OTHER: 7}))
    larger = {bytes([200 + number]) * 32: 1 for number in range(PROGRESS_MAX)}
    bench.say("busy", Heartbeat(bench.now_s, progress=larger))

    (transfer,) = bench.describe().transfers
    assert (transfer.nodes, transfer.complete, transfer.unreported) == (4, 1, 1)
    assert (transfer.percents, transfer.done_percent) == ([100, 50, 0], 50)


def test_a_large_torrent_is_summed_up_by_quantiles(bench):
    for percent in range(PERCENTS_MAX + 6):
        bench.connect(str(percent))
        bench.join(str(percent))
        bench.say(str(percent), Heartbeat(bench.now_s, progress={FILE: percent}))

    (transfer,) = bench.describe().transfers
    assert len(transfer.percents) == PERCENTS_MAX
    assert (transfer.percents[0], transfer.percents[-1]) == (PERCENTS_MAX + 5, 0)


def test_the_largest_transfers_are_shown_and_keep_their_numbers(bench):
    bench.connect("a")
    for chunks in range(1, TRANSFERS_MAX + 1):
        bench.join("a", file=bytes([chunks]) * 32, chunks=chunks)
    before = bench.describe().transfers
    bench.join("a", chunks=100)

    after = bench.describe()
    assert after.transfer_count == TRANSFERS_MAX + 1
    assert after.transfers[:-1] == [each for each in before if each.size_bytes > MIB]
    assert after.transfers[-1].size_bytes == 100 * MIB


def test_a_file_server_has_its_slots_and_the_transfers_without_one(bench):
    bench.connect("a", "b")
    bench.join("a")
    bench.join("b", file=OTHER)
    bench.wait_until(bench.now_s + LONG_WAIT_S + 2, "a", "b")

    document = bench.describe()
    (server,) = document.file_servers
    assert (server.slots_max, server.slots_used, server.waiting) == (1, 1, 1)
    assert [each.waits_for_slot for each in document.transfers] == [False, True]
    assert list(bench.warnings().values()) == [[SERVER]]


def test_a_transfer_that_shares_the_slots_does_not_wait():
    bench = Watched(slots_max=2)
    bench.connect("a", "b")
    bench.join("a")
    bench.join("b", file=OTHER)

    assert [each.waits_for_slot for each in bench.describe().transfers] == [False, False]


def test_fallbacks_and_expired_leases_are_warnings_for_five_minutes(bench):
    bench.connect("a")
    bench.join("a")
    bench.say("a", Heartbeat(bench.now_s, increase=NodeIncrease(fallbacks={"no_space": 2})))
    bench.lose("a")
    bench.now_s += 10
    recent = {"2 fallbacks in the last 5 minutes", "1 lease expired in the last 5 minutes"}

    assert recent <= bench.warnings().keys()
    bench.now_s += 301
    assert not recent & bench.warnings().keys()


def test_other_versions_corrupt_chunks_and_rejections_are_warnings(bench):
    bench.connect("a", "b", "old")
    for name in "ab":
        bench.register(name, version="1.0")
    bench.say("a", ReportCorrupt(FILE, "b"))
    bench.handle(NodeRejected("older", Incompatible("another protocol")))

    assert bench.warnings() == {
        "1 daemon rejected by the tracker": ["older"],
        "1 node reported for corrupt chunks since the tracker started": ["b"],
        "1 node with a different version": ["old"],
    }


def test_of_two_equally_common_versions_the_older_is_the_warning(bench):
    bench.connect("new", "old")
    bench.register("new", version="0.10.0")
    bench.register("old", version="0.9.0")

    assert bench.warnings() == {"1 node with a different version": ["old"]}


def test_the_document_names_no_user_and_no_file(bench):
    bench.connect("a")
    for file, user in ((FILE, "ada"), (OTHER, "bob")):
        bench.say("a", Join(file, user_mount_name(f"{user}@host:/home", 4711), user, MIB, MIB))

    document = bench.describe()
    text = msgspec.json.encode(document).decode()
    assert [(row.name, row.slots_used) for row in document.file_servers] == [("user mounts", 2)]
    assert [each for each in ("ada", "bob", "uid", FILE.hex()[:8], "ZmZm") if each in text] == []


def test_a_node_that_stopped_answering_pings_is_not_responding_for_an_hour(bench):
    bench.connect("hung", "killed")
    bench.state.handle(NodeLost(bench.sessions["hung"], timed_out=True), bench.now_s)
    bench.lose("killed")
    assert bench.conditions() == {"hung": "silent", "killed": "lost"}
    assert not any(row.is_connected for row in bench.describe().nodes)

    bench.wait_until(bench.now_s + LOST_WARNING_S)
    assert bench.conditions() == {"hung": "lost", "killed": "lost"}


def test_a_usage_has_an_age_only_if_it_trails_the_cache_for_long(bench):
    bench.connect("current", "measuring", "slow", "silent")
    bench.wait_until(bench.now_s + 16, "current", "measuring", "slow")
    for name, age_s in (("current", None), ("measuring", 2), ("slow", 40)):
        bench.say(name, Heartbeat(bench.now_s, usage_age_s=age_s))

    rows = bench.overview.describe(bench.state.view(), bench.now_s + 9).nodes

    ages_s = {row.address: row.usage_age_s for row in rows}
    assert ages_s == {"current": 0, "measuring": 0, "slow": 49, "silent": 25}
