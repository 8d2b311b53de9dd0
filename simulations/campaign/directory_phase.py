"""The campaign's last phase: jobs get a directory while it changes and faults occur.

The jobs run the daemon's state machines for requests and grants. Clients are killed, or suspended
in the middle of a pack; a slot counts as used until the last deadline that was sent to its client.
Each copy must have every change from before its call, less ``--max-stale``. A second crowd follows
on all nodes. Some hold an older version, half come late, up to two die, and unpacking may be slow.
"""

from __future__ import annotations

from functools import partial
from random import Random

from simulations.model.cluster import Cluster
from simulations.model.directories import DirectoryJob
from simulations.model.faults import Fault, Faults
from simulations.model.source_directory import FILES_PER_PACK, SourceDirectory
from swarmcache.engine.wire.snapshot import PACKED_FILE_MAX_BYTES

EVERY = 3  # one seed in so many has this phase
DURATION_S = 12.0
# Clients are suspended for less than a grant, until they count as silent, and as hung.
STALLS_S = (0.0, 0.0, 0.7, 3.3, 4.0, 12.0)
SECOND_CROWD_AT = 0.7  # of the duration
UNPACK_TIMES_S = (0.0, 0.02, 1.5)
DEATHS = ("daemon killed", "power cut")
FAULT_KINDS = (
    "cut from tracker",
    "cut to tracker",
    "daemon killed",
    "daemon stopped",
    "journal lost",
    "message from tracker late",
    "message to tracker late",
    "mount hung",
    "partition",
    "power cut",
    "tracker connection reset",
    "tracker killed",
    "tracker stopped",
)


def begin(cluster: Cluster, seed: int) -> Faults:
    """Schedule the jobs and faults of the next ``DURATION_S``."""
    rng, now_s, nodes = Random(f"directory {seed}"), cluster.engine.now_s, cluster.node_list
    settings = cluster.settings
    # More packs than slots, so that nodes queue for them.
    pack_bytes = min(settings.file_server_rate, settings.node_rate) * rng.choice((0.01, 0.2))
    file_bytes = min(int(pack_bytes / FILES_PER_PACK) + 1, PACKED_FILE_MAX_BYTES)
    source = SourceDirectory.of_equal_packs(settings.slots_max + rng.randint(1, 4), file_bytes)
    cluster.directories.source = source
    source.unreadable.update(rng.sample(source.names, rng.choice((0, 0, 1))))

    def change(name: bytes) -> None:
        source.change(name, cluster.engine.now_s)

    for name in rng.choices(source.names, k=rng.choice((0, 2, 8))):
        cluster.engine.at(now_s + rng.random() * DURATION_S / 2, change, name)
    for _ in range(rng.randint(2, 2 * len(nodes))):
        job = DirectoryJob(
            rng.choice(nodes),
            scan_s=rng.choice((0.01, 0.5, 4.0)),
            max_stale_s=rng.choice((0.0, 0.0, 1.0, 600.0)),
            dies=rng.random() < 0.2,
            stall_s=rng.choice(STALLS_S),
        )
        cluster.directories.begin_at(now_s + rng.random() * DURATION_S / 2, job)
    faults = [
        Fault(
            now_s + rng.random() * DURATION_S / 2,
            rng.choice(FAULT_KINDS),
            rng.randrange(len(nodes)),
            rng.randrange(len(nodes)),
            rng.expovariate(1 / 3.0),
            rng.random(),
        )
        for _ in range(rng.randint(0, 5))
    ]
    if rng.random() < 0.5:  # a node's leases run out while its client is suspended in a pack
        node, at_s = rng.randrange(len(nodes)), now_s + rng.random()
        cluster.directories.begin_at(at_s, DirectoryJob(nodes[node], 0.01, stall_s=4.0))
        faults.append(Fault(at_s + 0.1, "cut to tracker", node, node, 4.0, 0.0))
    faults += _add_second_crowd(cluster, rng)
    cluster.directories.builds.unpack_s = rng.choice(UNPACK_TIMES_S)
    return Faults(cluster, faults)


def _add_second_crowd(cluster: Cluster, rng: Random) -> list[Fault]:
    """Change some packs, and start a job on every node. Returns the deaths during this crowd.

    By then some nodes hold an older version, and others nothing. Half of the jobs come late.
    """
    source = cluster.directories.source
    settings = cluster.settings
    start_s = cluster.engine.now_s + SECOND_CROWD_AT * DURATION_S
    transfer_s = min(source.size_bytes / min(settings.file_server_rate, settings.node_rate), 2.0)

    for name in rng.choices(source.names, k=rng.choice((0, 1, 6))):
        cluster.engine.at(start_s, partial(source.change, name), start_s)
    for node in cluster.node_list:
        late_s = rng.choice((0.0, rng.random() * transfer_s))
        cluster.directories.begin_at(start_s + late_s, DirectoryJob(node, scan_s=0.01))

    victims = rng.sample(range(settings.nodes), rng.choice((0, 1, 2)))
    return [
        Fault(
            start_s + rng.random() * transfer_s,
            rng.choice(DEATHS),
            victim,
            duration_s=1.0,
            amount=rng.random(),
        )
        for victim in victims
    ]
