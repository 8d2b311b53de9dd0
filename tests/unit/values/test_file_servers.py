"""Which mounts share the slots of one file server."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from swarmcache.engine.config import load
from swarmcache.engine.daemon.sources.mounts import unmatched_file_servers
from swarmcache.engine.logic.tracker.events import MessageReceived, NodeConnected
from swarmcache.engine.logic.tracker.state import TrackerState
from swarmcache.engine.net.metrics import tracker_metrics
from swarmcache.engine.wire.control import HeldLease, Join, NodeAddress, Register, WantWrite
from swarmcache.system.files.mount_table import MountEntry
from swarmcache.values.file_servers import file_server_of

CONFIG = load(
    {
        "file_servers.nfs01:/export.slots_max": 1,
        "file_servers.nfs01:/export/fast/.streams_max": 4,
        "file_servers.nfs02:/.slots_max": 3,
        "file_servers.work.paths": ["/work"],
    },
    {},
    Path("/dev/null"),
)


@pytest.mark.parametrize(
    ("source", "file_server"),
    [
        ("nfs01:/export", "nfs01:/export"),
        ("nfs01:/export/home/ann", "nfs01:/export"),
        ("nfs01:/export/fast/ann", "nfs01:/export/fast/"),
        ("nfs01:/exports/ann", "nfs01:/exports"),
        ("nfs02:/home/ann", "nfs02:/"),
        ("work", "work"),
        ("nfs01:/export/x of uid 1001", "nfs01:/export/x of uid 1001"),
        ("[fd00::1]:/home/ann", "[fd00::1]:/home"),
        ("10.0.0.1@o2ib:10.0.0.2@o2ib:/scratch/ann", "10.0.0.1@o2ib:10.0.0.2@o2ib:/scratch"),
        ("//smb01/homes/ann", "//smb01/homes"),
        ("node1:/dev/mapper/data", "node1:/dev/mapper/data"),
        ("node1:tank/home/ann", "node1:tank"),
        ("beegfs_nodev", "beegfs_nodev"),
        ("", ""),
    ],
)
def test_a_mount_source_belongs_to_the_longest_configured_prefix_or_its_export(
    source: str, file_server: str
) -> None:
    assert file_server_of(source, CONFIG.file_servers) == file_server
    assert file_server_of(file_server, CONFIG.file_servers) == file_server


def test_a_submount_has_the_settings_of_its_export() -> None:
    assert CONFIG.slots_max("nfs01:/export/home/ann") == 1
    assert CONFIG.file_server_settings("nfs01:/export/fast/ann").streams_max == 4


def tracker_status(*messages: Join | WantWrite, held: tuple[HeldLease, ...] = ()) -> dict:
    """The status after one node has registered and sent these messages."""
    state = TrackerState(
        Random(1),
        slots_max=CONFIG.slots_max,
        slots_table=CONFIG.slots_table(),
        earlier_leases={lease.lease_id: "node1:7381" for lease in held},
    )
    state.handle(NodeConnected(1), 0.0)
    for message in (Register(NodeAddress("node1:7381", 7382), 0.0, list(held)), *messages):
        state.handle(MessageReceived(1, message), 0.0)
        state.check()
    return state.status(0.0)


def test_reads_writes_and_adopted_leases_of_submounts_share_one_ledger() -> None:
    status = tracker_status(
        Join(b"b" * 32, "nfs01:/export/home/ben", "ben", 1 << 20, 1 << 20),
        WantWrite(b"w" * 16, "nfs01:/export/home/eve", "eve"),
        held=(HeldLease(7, b"a" * 32, "nfs01:/export/home/ann", "ann", 0, 1),),
    )

    (server,) = status["file_servers"]
    assert (server["name"], server["slots_used"], server["waiting"]) == ("nfs01:/export", 1, 2)


def test_metric_labels_name_no_user() -> None:
    sources = ["nfs03:/home/ann", "ann@laptop:/home/ann of uid 1001", "ben@pc: of uid 1002"]
    writes = [WantWrite(bytes([n]) * 16, source, "ann") for n, source in enumerate(sources)]

    used = {
        sample.labels["file_server"]: sample.value
        for family in tracker_metrics(tracker_status(*writes))
        for sample in family.samples
        if sample.name == "swarmcache_file_server_slots_used"
    }

    assert used == {"nfs03:/home": 1, "user mounts": 2}


def test_an_entry_that_matches_no_mount_is_found() -> None:
    mounts = [
        MountEntry(b"/home/ann", "nfs4", "nfs01:/export/home/ann"),
        MountEntry(b"/home/ann/mnt", "fuse.sshfs", "nfs02:/", uid=1001),
    ]

    assert unmatched_file_servers(CONFIG, mounts) == ["nfs01:/export/fast/", "nfs02:/"]
