"""What ``replicas`` and ``forget`` print from the nodes' answers."""

import json
from types import SimpleNamespace

from swarmcache.engine.wire.control import (
    ForgetReplicas,
    HeldReplica,
    KeptReplica,
    ReplicasForgotten,
    ReplicaUser,
)
from swarmcache.tools.cache.cluster import _forget_on
from swarmcache.tools.cache.nodes import Nodes
from swarmcache.tools.cache.replica_list import ReplicaList
from swarmcache.values.usage import Use


def test_forget_fails_if_it_reaches_no_node(capfd):
    nodes = Nodes({"node": None, "cluster": {"nodes": []}}, lambda *_: None, [])

    _forget_on(nodes, ForgetReplicas(), as_json=False)

    assert (nodes.code, "no node was reached" in capfd.readouterr().err) == (1, True)


def test_forget_counts_the_files_of_a_kept_directory(capfd):
    page = ReplicasForgotten(kept=[KeptReplica(b"/nfs/set", Use.PINNED, files=4)])
    nodes = SimpleNamespace(
        names={"node:1": "node"},
        report_down=lambda *_, **__: None,
        fail=lambda _: None,
        ask=lambda _, add: add("node:1", page),
    )

    _forget_on(nodes, ForgetReplicas(), as_json=True)

    assert [node["kept"] for node in json.loads(capfd.readouterr().out)] == [4]


def test_the_table_has_a_line_for_each_directory_and_archive_and_a_total(capfd):
    users = [ReplicaUser("ann", Use.IN_USE)]
    directory = HeldReplica(b"1" * 32, b"/nfs/set", 300, 1.0, users, 20)
    archive = HeldReplica(b"2" * 32, b"/nfs/set.tar", 100, 1.0, users, 1, b"/nfs/set.tar")
    listing = ReplicaList()
    listing.add("node1", [archive, directory])
    listing.add("node2", [directory])

    listing.print_table()

    assert [" ".join(line.split()) for line in capfd.readouterr().out.splitlines()] == [
        "size replicas used users path",
        "300 B 2 1s ann: in use /nfs/set/ (20 files)",
        "100 B 1 1s ann: in use /nfs/set.tar (unpacked, 1 file)",
        "total: 21 files, 400 B; with all replicas 700 B on 2 nodes",
    ]
