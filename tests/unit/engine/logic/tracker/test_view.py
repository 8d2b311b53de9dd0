"""What the tracker makes of the nodes' site lists and disks, and how each tool shows it."""

import re
from random import Random

import msgspec
import pytest

from swarmcache.engine.logic.tracker.events import MessageReceived, NodeConnected, NodeLost
from swarmcache.engine.logic.tracker.state import TrackerState
from swarmcache.engine.logic.tracker.view import NAMED_MAX
from swarmcache.engine.net.metrics import tracker_metrics
from swarmcache.engine.wire.control import Heartbeat, NodeAddress, Register, SiteCopy
from swarmcache.system.logic.time_passed import TimePassed
from swarmcache.tools.doctor.cluster_checks import check_disks, check_site_list
from swarmcache.tools.doctor.findings import Report
from swarmcache.tools.logic.overview import Overview
from swarmcache.tools.status.tables import Limits, status_lines
from swarmcache.values.usage import Use

PATH = b"/nfs/corpus"
CLOCK_S = 9000.0  # of each node, when the tracker's shows 0
NOW_S = 5.0


def held(age_s, size_bytes=3 << 30, **fields):
    return SiteCopy(PATH, checked_s=CLOCK_S - age_s, size_bytes=size_bytes, files=70, **fields)


def tracker_with(*reports):
    """Node N has sent ``reports[N]``."""
    state = TrackerState(Random(1), slots_max=lambda _: 8)
    for number, site in enumerate(reports):
        address = NodeAddress(f"node{number}:7381", 7382, f"node{number}")
        register = Register(address, CLOCK_S, site=site)
        for event in (NodeConnected(number), MessageReceived(number, register), TimePassed()):
            state.handle(event, 0.0)
    return state


@pytest.fixture
def mixed():
    hung = {"problem": "file_server_hangs", "reason": "it hangs", "failing_s": CLOCK_S - 600}
    state = tracker_with(
        [held(60)],
        [held(7200, size_bytes=1, **hung)],
        [SiteCopy(PATH, "no_space", "no room for /nfs/corpus/shard", CLOCK_S - 120)],
        [SiteCopy(PATH)],
        [],
        None,
        [held(60)],
    )
    state.handle(NodeLost(6), 0.0)
    return state


def text_of(state):
    status = {"node": None, "cluster": state.status(NOW_S)}
    return "\n".join(line.text for line in status_lines(status, Limits(200, 20)))


def doctor(state):
    report, cluster = Report(), state.status(NOW_S)
    report.add([*check_disks(cluster), *check_site_list(cluster)])
    return report


def samples(state, **options):
    metrics = tracker_metrics(state.status(NOW_S), **options)
    return {(it.name, *it.labels.values()): it.value for each in metrics for it in each.samples}


def test_the_metrics_escape_control_characters_in_a_path():
    state = tracker_with([SiteCopy(b"/nfs/a\x1b[2J\r")])

    assert ("swarmcache_site_nodes", r"/nfs/a\x1b[2J\r") in samples(state, show_paths=True)


def test_status_counts_the_holders_and_names_the_others_with_their_reasons(mixed):
    text = text_of(mixed)

    assert re.search(r"/nfs/corpus +3\.0 ?GiB +2 of 7 nodes, 1 failing +2\.?0?h", text), text
    assert "/nfs/corpus cannot be checked on node1, for 10m: it hangs" in text
    assert "is not on node2, for 2m: no room for" in text
    assert "is not on node3: it is being fetched" in text
    assert "is not on node4: its site.paths does not have this path" in text
    assert "is not on node5: its daemon is too old" in text
    assert "is not on node6:7381: it is not connected" in text


def test_doctor_finds_the_gaps_but_neither_a_first_fetch_nor_a_node_that_is_down(mixed):
    places = [finding.where for finding in doctor(mixed).findings]

    assert places == ["node1:7381", "node2:7381", "node4:7381, node5:7381"]
    assert doctor(tracker_with([held(1)], [SiteCopy(PATH)])).findings == []


def test_status_has_one_line_for_the_nodes_with_one_problem():
    full = [[SiteCopy(PATH, "no_space", f"{size} GiB are free", CLOCK_S)] for size in (1, 2)]

    assert "is not on node0, node1, for 5s; on node0: 1 GiB are" in text_of(tracker_with(*full))


def test_the_dashboard_shows_no_node_with_a_gap_as_idle(mixed):
    rows = Overview("default", "1", mixed.view(), 0.0, 0.0).describe(mixed.view(), NOW_S).nodes

    assert [row.name for row in rows if row.condition == "idle"] == ["node0", "node3"]


def test_a_heartbeat_replaces_the_report_only_if_it_has_one():
    state = tracker_with([held(60)])

    state.handle(MessageReceived(0, Heartbeat(CLOCK_S + 1)), 1.0)
    assert state.status(NOW_S)["site"][0]["oldest_check_s"] == 60 + NOW_S

    state.handle(MessageReceived(0, Heartbeat(CLOCK_S + 2, site=[])), 2.0)
    assert state.status(NOW_S)["site"] == []


@pytest.mark.parametrize(("show_paths", "name"), [(False, "path 1"), (True, "/nfs/corpus")])
def test_dashboard_and_metrics_name_a_path_only_if_allowed(mixed, show_paths, name):
    overview = Overview("default", "1", mixed.view(), 0.0, 0.0, show_paths=show_paths)
    document = overview.describe(mixed.view(), NOW_S)
    metrics = samples(mixed, show_paths=show_paths)

    (row,) = document.site
    assert (row.name, row.holders, row.nodes, row.size_bytes) == (name, 2, 7, 3 << 30)
    assert [name] in [warning.subjects for warning in document.warnings]
    kinds = ("holders", "nodes", "gap_nodes", "size_bytes", "oldest_check_age_seconds")
    assert [metrics[f"swarmcache_site_{it}", name] for it in kinds] == [2, 7, 4, 3 << 30, 7205]

    public = msgspec.json.encode(document).decode() + repr(metrics)
    assert ("corpus" in public, "shard" in public) == (show_paths, False)


def test_the_paths_are_numbered_as_in_the_list_that_most_nodes_have():
    usual = [SiteCopy(b"/z"), SiteCopy(b"/a")]
    state = tracker_with([SiteCopy(b"/a"), SiteCopy(b"/b"), SiteCopy(b"/z")], usual, usual)

    assert [each["path"] for each in state.status(NOW_S)["site"]] == ["/z", "/a", "/b"]


def test_status_writes_a_reason_as_words():
    state = tracker_with([])
    state.handle(MessageReceived(0, Heartbeat(CLOCK_S, usage={Use.IN_USE: 1 << 30})), 0.0)

    assert "Usage in the cluster: 1.0 GiB in use" in text_of(state)


def test_a_large_cluster_names_some_nodes_and_counts_all():
    fetching = [[SiteCopy(PATH)]] * NAMED_MAX
    state = tracker_with(*fetching, [SiteCopy(PATH, "no_space", "full", CLOCK_S)])

    (listed,) = state.status(NOW_S)["site"]

    assert (len(listed["others"]), listed["others"][0]["state"]) == (NAMED_MAX, "no_space")
    assert "1 more node not named; in all 512 fetching, 1 no_space" in text_of(state)


def test_the_tracker_alone_tells_of_lost_and_full_disks():
    state = tracker_with([], [], [])
    state.handle(MessageReceived(1, Heartbeat(CLOCK_S, disks_lost=1)), 0.0)
    state.handle(MessageReceived(2, Heartbeat(CLOCK_S, disk_full=True)), 0.0)

    report, metrics = doctor(state), samples(state)

    assert [caution.where for caution in report.cautions] == ["node1:7381", "node2:7381"]
    assert list(report.lines())[-1] == "warnings: 2 in all"
    assert metrics["swarmcache_lost_disk_nodes",] == metrics["swarmcache_full_disk_nodes",] == 1
    disks = re.findall(r"^node\d +connected +(1 lost|cache full|ok)", text_of(state), re.MULTILINE)
    assert disks == ["1 lost", "cache full", "ok"]
