"""The text of ``status``: what it shows of nodes and transfers, and how it fits a terminal."""

from __future__ import annotations

import re
from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st
from rich.cells import cell_len

from swarmcache.engine.logic.eviction_figures import describe_evictions
from swarmcache.engine.terminal.layout import Column, Row, table
from swarmcache.engine.wire.control import EvictionReport
from swarmcache.tools.status.tables import Limits, status_lines

LUSTRE = "10.141.0.11@o2ib,10.141.0.12@o2ib:10.141.0.13@o2ib:/scratch"
SHARD = "/lustre/projects/speech-2024/corpora/librispeech/features/logmel-80/train-960/shard-0.hdf"
GIB = 1 << 30


def member(name: str, **fields: Any) -> dict[str, Any]:
    known = {
        "node": f"{name}.cluster:7381",
        "name": name,
        "state": "alive",
        "age_s": 3.4,
        "rack": "",
        "version": "1.0",
        "capacity_bytes": 100 * GIB,
        "disk": "ok",
        "free_bytes": 50 * GIB,
        "used_bytes": 5 * GIB,
        "pinned_bytes": 0,
        "uploads": 0,
        "downloads": 0,
        "standing_in": False,
    }
    return known | fields


def large_status(node_count: int) -> dict[str, Any]:
    """A busy cluster with long names."""
    names = [f"gpu-a100-{number:04}.hpc.example.edu" for number in range(node_count)]
    members = [member(name, node=f"{name}:7381", rack="leaf07", uploads=4) for name in names]
    members[-1]["state"], members[-2]["disk"] = "dead", "full"
    sizes = {"size_bytes": 400 * GIB, "done_bytes": 300 * GIB, "from_peers_bytes": 290 * GIB}
    download = {"version_id": "ab" * 32, "from_file_server_bytes": 10 * GIB, **sizes}
    leases = [{"node": each["node"]} for each in members[:8]]
    server = {"slots_max": 8, "slots_used": 8, "waiting": 12, "read_bytes": 900 * GIB}
    torrent = {"version_id": "ab" * 32, "size_bytes": 400 * GIB, "members": 64, "complete": 3}
    return {
        "node": {
            "address": members[0]["node"],
            "tracker_connected": True,
            "disk": {"file_count": 120_000, **members[0]},
            "fallbacks": {"no_space": 3},
            "downloads": [download | {"path": SHARD, "waiting_for": f"a slot of {LUSTRE}"}],
        },
        "members": members,
        "cluster": {
            "statistics": {"fallbacks": {"user_limit": 7, "no_space": 1200, "timeout": 0}},
            "nodes": [{"node": each["node"], "connected_s": 9e5} for each in members[:-1]],
            "file_servers": [
                server | {"name": name, "leases": leases} for name in (LUSTRE, "nfs01:/export/home")
            ],
            "swarms": [torrent | {"chunk_count": 100, "unread_chunks": 20, "waiting": True}],
        },
    }


def shown(status: dict[str, Any], width: int = 200, rows_max: int | None = None) -> list[str]:
    document = {"node": {}, "reason": "", "cluster": None} | status
    return [line.text for line in status_lines(document, Limits(width, rows_max))]


def cells(lines: list[str], name: str) -> list[str]:
    """Return the cells of a row that are not empty."""
    (line,) = (line for line in lines if line.startswith(f"{name} "))
    return re.split("  +", line)


def first_words(lines: list[str]) -> list[str]:
    return [line.partition(" ")[0] for line in lines]


def test_nodes_are_sorted_naturally_after_those_with_problems() -> None:
    members = [member(name) for name in ("n10", "m1", "n9", "n1")]
    members += [member("x", disk="full"), member("y", state="dead")]

    assert first_words(shown({"members": members}))[-6:] == ["y", "x", "m1", "n1", "n9", "n10"]


def test_empty_columns_are_hidden() -> None:
    plain = shown({"members": [member("n1")]})
    rich = shown({"members": [member("n1", rack="r7", pinned_bytes=GIB, uploads=3)]})

    beginning = ["n1", "alive", "ok", "5.0 GiB", "50.0 GiB", "100.0 GiB", "1.0", "3s"]
    assert cells(plain, "n1") == [*beginning, "n1.cluster:7381"]
    assert cells(rich, "n1") == [*beginning, "r7", "1.0 GiB", "3", "n1.cluster:7381"]
    assert len(cells(plain, "node")) == len(cells(plain, "n1"))


def test_tracker_and_gossip_data_share_a_row() -> None:
    known = {"name": "n1", "connected_s": 61, "file_count": 4, "replicas": 3, "leases": 2}
    connected = [{"node": "n1.cluster:7381", **known}, {"node": "n2.cluster:7381", "name": "n2"}]

    lines = shown({"members": [member("n1")], "cluster": {"nodes": connected}})

    assert cells(lines, "n1")[-7:-1] == ["1.0", "3s", "4", "3", "2", "0:01:01"]
    assert cells(lines, "n2") == ["n2", "connected", "n2.cluster:7381"]


def test_nodes_with_one_host_name_are_shown_by_address() -> None:
    members = [member("n1.a"), member("n1.b"), member("n2.a")]

    names = first_words(shown({"members": members}))[-3:]
    assert names == ["n1.a.cluster:7381", "n1.b.cluster:7381", "n2"]


def test_daemons_on_one_host_are_shown_by_name_and_port() -> None:
    members = [member("n1", node=f"10.0.0.1:{port}") for port in (40001, 40002)]

    assert first_words(shown({"members": members}))[-2:] == ["n1:40001", "n1:40002"]


def test_without_a_tracker_nodes_and_the_reason_are_shown() -> None:
    lines = shown({"members": [member("n1", state="dead", disk="sick")], "reason": "gone"})

    assert cells(lines, "n1")[:3] == ["n1", "dead", "sick"]
    assert "Transfers and slots cannot be shown: gone" in lines


def test_the_file_server_table_appears_once_one_is_used() -> None:
    server = {"name": "nfs01:/export", "slots_max": 4}

    assert not any("file server" in line for line in shown({"cluster": {"file_servers": []}}))
    lines = shown({"cluster": {"file_servers": [server]}})
    assert any("file server" in line for line in lines)
    assert cells(lines, "nfs01:/export")[1] == "0/4"


def test_without_gossip_and_tracker_there_is_no_table() -> None:
    assert shown({"members": None, "reason": "gone"})[-1] == "The cluster cannot be shown: gone"


def test_a_node_without_a_gossip_record_has_a_row() -> None:
    unknown = dict.fromkeys(("disk", "free_bytes", "used_bytes", "pinned_bytes", "uploads"))

    row = cells(shown({"members": [member("n1", **unknown)]}), "n1")
    assert row[:5] == ["n1", "alive", "100.0 GiB", "1.0", "3s"]

    from_tracker = {"node": member("n1")["node"], "free_bytes": 5 * GIB}
    lines = shown({"members": [member("n1", **unknown)], "cluster": {"nodes": [from_tracker]}})
    assert cells(lines, "n1")[2] == "5.0 GiB"


def test_user_chosen_names_are_escaped() -> None:
    """Users choose the names of files, and of the file servers that they mount with FUSE."""
    name = "\x1b]0;title\x07\x1b[2J[bold]é"
    download = {"path": f"/nfs/{name}", "size_bytes": 1, "done_bytes": 0, "waiting_for": name}
    server = {"name": name, "leases": [{"node": name}]}

    lines = shown({"node": {"downloads": [download]}, "cluster": {"file_servers": [server]}})

    text = "".join(lines)
    assert "\x1b" not in text and "\x07" not in text
    assert text.count("\\x1b]0;title\\x07\\x1b[2J[bold]é") == 4


def test_a_directory_is_one_row_in_place_of_its_parts() -> None:
    parts = [{"version_id": name, "path": f"/nfs/{name}"} for name in ("pack", "large", "other")]
    directory = {"path": "/nfs", "files": 7, "size_bytes": 4096, "done_bytes": 1024}
    node = {
        "downloads": parts,
        "directory_downloads": [directory | {"version_ids": ["pack", "large"]}],
    }

    lines = shown({"node": node, "cluster": {"swarms": parts}})

    rows = [line.split() for line in lines if line.startswith("/nfs")]
    assert rows[0] == ["/nfs/", "(7", "files)", "4.0", "KiB", "25%"]
    assert [row[0] for row in rows[1:]] == ["/nfs/other"] * 2


def test_fallbacks_are_shown_by_reason() -> None:
    lines = shown(large_status(10))

    assert "Fallbacks to the original path on this node: 3 no_space" in lines
    assert "Fallbacks to the original path in the cluster: 1200 no_space, 7 user_limit" in lines


def test_a_large_cluster_fits_80_columns_with_whole_words() -> None:
    status = large_status(300)
    lines = shown(status, 80, rows_max=20)

    assert max(map(len, lines)) <= 80
    whole = {word for line in shown(status, 1000) for word in line.split()}
    cut = {word for line in lines[:-1] for word in line.split()} - whole
    assert cut == {"/lustre/projects/.../librispeech/features/logmel-80/train-960/shard-0.hdf"}
    assert LUSTRE in lines
    assert cells(lines, "gpu-a100-0299")[1] == "dead"
    assert lines[-1] == "and 280 more; --all shows them"


@settings(max_examples=50, derandomize=True)
@given(st.lists(st.tuples(st.text("a/語", max_size=150), st.text("b語"))), st.integers(20, 120))
def test_no_line_of_a_table_is_too_wide(rows: list[tuple[str, str]], width: int) -> None:
    columns = [Column("name", left=True), Column("size"), Column("note", optional=True)]
    lines = list(table(columns, [Row([name, "1.0 GiB", note]) for name, note in rows], width))

    assert max(cell_len(line.text) for line in lines) <= width
    assert sum("1.0 GiB" in line.text for line in lines) == len(rows)


def test_a_node_that_has_lost_one_of_its_disks_is_not_ok() -> None:
    members = [member(name) for name in ("fine", "other", "own")]
    directories = [{"path": "/a", "lost": ""}, {"path": "/b", "lost": "it is not mounted"}]
    status = {
        "node": {"address": members[2]["node"], "directories": directories},
        "members": members,
        "cluster": {"nodes": [{"node": members[1]["node"], "disks_lost": 2}]},
    }

    lines = [" ".join(line.text.split()) for line in status_lines(status, Limits(200))]

    assert "lost: /b: it is not mounted" in lines
    rows = [line.partition(" 5.0 GiB")[0] for line in lines[-3:]]
    assert rows == ["other alive 2 lost", "own alive 1 lost", "fine alive ok"]


def test_evictions_are_shown_with_their_median_age() -> None:
    own, everywhere = (
        EvictionReport(GIB, 0, (1,)),
        EvictionReport(8 * GIB, 3 * GIB, (1, 0, 0, 3, 1)),
    )
    status = {
        "node": {"evictions": describe_evictions(own)},
        "cluster": {"statistics": {"evictions": describe_evictions(everywhere)}},
    }

    lines = [line.text for line in status_lines(status, Limits(200))]

    assert [line for line in lines if line.startswith("Evicted")] == [
        "Evicted on this node: 1 copy, 1.0 GiB, median age under 60s; fetched again: 0 B",
        "Evicted in the cluster: 5 copies, 8.0 GiB, median age 60m to 3h; fetched again: 3.0 GiB",
    ]


def test_without_the_users_the_trackers_figures_rank_the_nodes() -> None:
    usages = {
        "n1": {"idle": 9 * GIB},
        "n2": {"pinned": GIB},
        "n3": {"young": GIB, "added": 2 * GIB},
    }
    nodes = [{"node": name, "name": name, "usage": usage} for name, usage in usages.items()]
    status = {"node": {"usage": usages["n1"]}, "cluster": {"nodes": nodes}}

    lines = [" ".join(line.text.split()) for line in status_lines(status, Limits(100))]

    assert "Usage on this node: 9.0 GiB idle" in lines
    assert (
        "Usage in the cluster: 9.0 GiB idle, 2.0 GiB added, 1.0 GiB pinned, 1.0 GiB young" in lines
    )
    start = lines.index("node that keeps most kept largest reason next reason") + 1
    assert lines[start:][:3] == [
        "n3 3.0 GiB 2.0 GiB added 1.0 GiB young",
        "n2 1.0 GiB 1.0 GiB pinned",
        "",
    ]
