"""The plan of one campaign seed: a small cluster, its jobs and its faults.

Everything is drawn before the run, so removing a fault changes nothing else. Each feature draws
from its own random generator, so adding one leaves the rest of a plan unchanged.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from random import Random

from simulations.model.faults import EVENTS, FIREWALLS, TRAPS, Fault
from simulations.model.settings import ClusterSettings
from swarmcache.engine.logic.node.leases import HUNG_S

KIB = 1 << 10
CHUNK_BYTES = 256 * KIB
FAULTS_UNTIL_S = 8.0
TRAPS_MAX = 1200
EVENTS_MAX = 8

# Events that do not affect the messages and chunks of other nodes.
_ENDS = ["daemon killed", "daemon killed, partial files torn", "node lost"]
_STOPS = ["daemon stopped", "writer stopped"]
# Faults that ``_with_disk_faults`` draws, instead of a theme.
DISK_TRAPS = ("manifest slow", "recovery slow")
DISK_EVENT = "one of two disks lost"
HANGS = ("file server hung", "mount hung")  # drawn by ``_with_hangs``
CANCELLATION = "jobs cancelled"  # drawn by ``with_cancellations``
SLOW_SPAN = "long span slow"  # drawn by ``with_long_spans``
_NOT_IN_THEMES = {
    "stand-in killed",
    "stand-in stopped",
    "peer lies",
    DISK_EVENT,
    CANCELLATION,
    *HANGS,
}
# The faults of each theme: kinds of events, and prefixes of kinds of traps.
_LATE = ("message", "peer message")
THEMES: dict[str, tuple[Sequence[str], Sequence[str]]] = {
    "calm": ((), ()),
    "ends of nodes": (_ENDS, ()),
    "chunks": (("node slow",), ("chunk", *_LATE)),
    "messages": (
        ("peer connection reset", "tracker connection reset"),
        ("message", "peer", "tracker", "dial"),
    ),
    "cuts": (
        ("cut from a peer", "cut from tracker", "cut to tracker", "partition", "unplugged"),
        _LATE,
    ),
    "processes": (
        (*_ENDS, *_STOPS, "power cut", "client gone", "tracker stopped", "writer killed"),
        ("chunk", "copy", "dial", *_LATE),
    ),
    "tracker": (
        (
            "journal lost",
            "tracker killed",
            "tracker stopped",
            "tracker connection reset",
            "file server slow",
            "cut to tracker",
            "writer stopped",
        ),
        ("message", "tracker", "peer message", "copy", "dial", "read"),
    ),
    "disks": (
        ("disk lost", "replica removed", "replica rotten", "power cut"),
        ("disk", "publication", "reservation", "write", "manifest", *_LATE),
    ),
    "file server": (
        ("file server slow", "source changed", *_STOPS, "cut to tracker", "writer killed"),
        ("copy", "read", "write of a range", *_LATE),
    ),
    "everything": (sorted(EVENTS.keys() - _NOT_IN_THEMES), sorted(TRAPS)),
}
# Traps that cause only delay. They are drawn ``MILD`` times as often as the others, or the cluster
# would make no progress that a fault could destroy.
MILD_TRAPS = {
    "chunk absent",
    "chunk busy",
    "copy slow",
    "disk slow",
    "message from tracker late",
    "message to tracker late",
    "peer message late",
    "read slow",
}
MILD = 12
DOMINANT = 60
# A node that has sent corrupt data is distrusted for good, so peers lose access to its replicas.
CORRUPTIONS = ("peer lies", "chunk corrupted")
# The weights of the themes; those with few faults find few bugs.
WEIGHTS = (1, 1, 3, 2, 3, 3, 3, 3, 3, 4)


# In one seed of eight the tracker is down long enough for a failover.
WITHOUT_TRACKER = "without the tracker"
WITHOUT_TRACKER_EVERY = 8
WITHOUT_TRACKER_S = 30.0
_FAILOVER_EVENTS = (
    "daemon killed",
    "daemon stopped",
    "power cut",
    "stand-in killed",
    "stand-in stopped",
    "stand-in killed",
    "stand-in stopped",
    "tracker connection reset",
    "client gone",
)

# One seed in five has firewalls between its nodes. Half of those have no other faults, and their
# firewalls stay for ``FIREWALLS_S``, within which every job must get a cached copy.
ONLY_FIREWALLS = "only firewalls"
ALSO_FIREWALLS = "firewalls and other faults"
FIREWALLS_EVERY = 5
FIREWALLS_S = 120.0

# In one seed of ten, mounts or the file server hang. Two thirds of those have no other faults: the
# server pauses, or up to ``slots_max`` mounts hang for ``HANGS_S``, within which the jobs of all
# other nodes must finish.
ONLY_HUNG_MOUNTS = "only hung mounts"
ONLY_A_PAUSE = "only a pause of the file server"
ALSO_HANGS = "hangs and other faults"
HANGS_EVERY = 7
HANGS_S = 90.0
PAUSE_MAX_S = 60.0

# The themes whose checks allow no other fault.
_EXACT_THEMES = ("calm", "ends of nodes", ONLY_FIREWALLS, ONLY_HUNG_MOUNTS, ONLY_A_PAUSE)

# In one seed of four, sizes and rates are so large that spans are long. Chunks grow less, so that
# a file has enough of them. Transfers take as long as before, so the faults still meet them.
LARGE_FRACTION = 1 / 4
LARGE_FACTOR = 256
LARGE_CHUNK_FACTOR = 16
SLOW_SPANS_MAX = 30


@dataclass(frozen=True, slots=True)
class Job:
    """A job that requests one file. ``node`` and ``file`` are indexes."""

    at_s: float
    node: int
    file: int
    user: str
    can_read: bool
    chunk_size_bytes: int


@dataclass(frozen=True, slots=True)
class Copy:
    """A job that copies a file to the file server."""

    at_s: float
    node: int
    user: str
    size_bytes: int


@dataclass(frozen=True, slots=True)
class Together:
    """A job that requests all small files as one batch."""

    at_s: float
    node: int


@dataclass(frozen=True, slots=True)
class Output:
    """A job that writes a new file with ``cp`` and offers its local copy as a replica.

    The offer comes ``offer_s`` after the write has ended. ``readers``: the delays from the same
    instant, and the nodes, of jobs that request the file. They may race with the offer.
    """

    at_s: float
    node: int
    size_bytes: int
    offer_s: float
    readers: tuple[tuple[float, int], ...]


@dataclass(frozen=True, slots=True)
class HolderQuery:
    """A client that asks which other nodes hold a file."""

    at_s: float
    node: int
    file: int


@dataclass(frozen=True, slots=True)
class Plan:
    """One seed's cluster, jobs and faults.

    ``mixed_chunk_sizes``: nodes use different chunk sizes, so some replicas are useless to peers.
    The last ``tiny_files`` files are tiny, and the ``together`` jobs request them as a batch.
    """

    seed: int
    theme: str
    settings: ClusterSettings
    sizes_bytes: tuple[int, ...]
    jobs: tuple[Job, ...]
    faults: tuple[Fault, ...]
    mixed_chunk_sizes: bool = False
    copies: tuple[Copy, ...] = ()
    tiny_files: int = 0
    together: tuple[Together, ...] = ()
    faults_until_s: float = FAULTS_UNTIL_S
    outputs: tuple[Output, ...] = ()
    queries: tuple[HolderQuery, ...] = ()


def draw(seed: int) -> Plan:
    """The plan of this seed."""
    rng = Random(f"plan {seed}")
    theme = rng.choices(list(THEMES), WEIGHTS)[0]
    nodes = rng.choice((2, 3, 3, 4, 4, 5, 6, 8, 12))
    chunks_max = 4 if nodes > 6 else 10
    sizes = [rng.randint(1, chunks_max) * CHUNK_BYTES for _ in range(rng.randint(2, 4))]
    sizes = [max(size - rng.randrange(CHUNK_BYTES) * rng.randint(0, 1), 1) for size in sizes]
    if rng.random() < 0.05:
        sizes.append(0)
    settings = _draw_settings(rng, seed, nodes, sizes)
    if theme == "tracker":  # slow transfers keep leases outstanding
        rate = min(settings.file_server_rate, 3e6)
        settings = replace(settings, file_server_rate=rate, node_rate=rate)
    settings = _with_racks(settings)
    mixed_chunk_sizes = rng.random() < 0.15
    faults = _draw_faults(rng, theme, nodes) + _draw_corrupting_peer(seed, theme, nodes)
    # Jobs may lack read access only if no replica can be lost and every replica is usable.
    kept = theme in ("calm", "chunks", "messages", "cuts", "tracker")
    kept = kept and not any(fault.kind in CORRUPTIONS for fault in faults)
    all_read = mixed_chunk_sizes or not kept or settings.disk_bytes != float("inf")
    jobs = _draw_jobs(
        rng, nodes, len(sizes), mixed_chunk_sizes=mixed_chunk_sizes, all_read=all_read
    )
    copies = _draw_copies(seed, settings)
    plan = Plan(seed, theme, settings, tuple(sizes), jobs, faults, mixed_chunk_sizes, copies)
    plan = _with_tiny_files(plan, rng_seed=f"small files {seed}")
    plan = _with_disk_faults(_with_outputs_and_queries(plan))
    if seed % WITHOUT_TRACKER_EVERY == 0:
        return _without_tracker(plan)
    if seed % FIREWALLS_EVERY == FIREWALLS_EVERY - 1:
        return _with_firewalls(plan)
    return _with_hangs(plan) if seed % HANGS_EVERY == HANGS_EVERY - 1 else plan


def with_cancellations(plan: Plan) -> Plan:
    """Cancel jobs soon after their start in every second plan. They are then submitted again.

    Themes whose checks allow no other fault are left as they are.
    """
    rng = Random(f"cancellations {plan.seed}")
    if plan.theme in _EXACT_THEMES or rng.random() < 0.5:
        return plan

    starts = [(job.at_s, job.node) for job in plan.jobs]
    starts += [(batch.at_s, batch.node) for batch in plan.together]
    faults = [
        Fault(at_s + rng.random() ** 2, CANCELLATION, node)
        for at_s, node in rng.choices(starts, k=rng.randint(1, EVENTS_MAX))
    ]
    return replace(plan, faults=(*plan.faults, *faults))


def with_long_spans(plan: Plan) -> Plan:
    """Give some plans large files and fast hardware, and let some of their long spans be slow.

    They have no tiny files, whose groups have no long spans.
    """
    rng = Random(f"long spans {plan.seed}")
    # If a firewall closes during a download, its many partners take too long to fail one by one.
    if rng.random() >= LARGE_FRACTION or plan.theme == ONLY_FIREWALLS:
        return plan

    plan = _enlarged(plan)
    if plan.theme in _EXACT_THEMES:
        return plan

    faults = [
        Fault(job.at_s, SLOW_SPAN, job.node, duration_s=rng.uniform(*TRAPS[SLOW_SPAN]))
        for job in rng.choices(plan.jobs, k=rng.randint(1, SLOW_SPANS_MAX))
    ]
    return replace(plan, faults=(*plan.faults, *faults))


def _enlarged(plan: Plan) -> Plan:
    """The same plan without tiny files, and with ``LARGE_FACTOR`` times its rates and sources."""
    small = plan.settings
    chunk_bytes = LARGE_CHUNK_FACTOR * CHUNK_BYTES
    settings = replace(
        small,
        node_rate=LARGE_FACTOR * small.node_rate,
        file_server_rate=LARGE_FACTOR * small.file_server_rate,
        rack_rate=LARGE_FACTOR * small.rack_rate,
        disk_bytes=LARGE_FACTOR * small.disk_bytes,
        chunk_size_bytes=chunk_bytes,
        piece_bytes=chunk_bytes,
    )

    files = len(plan.sizes_bytes) - plan.tiny_files
    jobs = [
        replace(job, chunk_size_bytes=LARGE_CHUNK_FACTOR * job.chunk_size_bytes)
        for job in plan.jobs
        if job.file < files
    ]
    return replace(
        plan,
        settings=settings,
        sizes_bytes=tuple(LARGE_FACTOR * size_bytes for size_bytes in plan.sizes_bytes[:files]),
        jobs=tuple(jobs),
        queries=tuple(query for query in plan.queries if query.file < files),
        tiny_files=0,
        together=(),
    )


def _with_hangs(plan: Plan) -> Plan:
    """The same cluster with hung mounts or a hung server, instead of its faults or besides them."""
    rng = Random(f"hangs {plan.seed}")
    nodes, slots_max = plan.settings.nodes, plan.settings.slots_max
    theme = rng.choice((ONLY_HUNG_MOUNTS, ONLY_A_PAUSE, ALSO_HANGS))

    def hang(kind: str, node: int, duration_s: float) -> Fault:
        return Fault(rng.choice((0.0, rng.random() * 2)), kind, node, duration_s=duration_s)

    jobs = tuple(replace(job, can_read=True) for job in plan.jobs)
    if theme == ONLY_HUNG_MOUNTS:
        hung = rng.sample(range(nodes), rng.randint(1, min(slots_max, nodes - 1)))
        faults, until_s = [hang("mount hung", node, HANGS_S) for node in hung], HANGS_S
    elif theme == ONLY_A_PAUSE:
        faults, until_s = [hang("file server hung", 0, rng.uniform(5, PAUSE_MAX_S))], HANGS_S
    else:
        kinds = rng.choices(HANGS, (1, 3), k=rng.randint(1, 4))
        faults = [hang(kind, rng.randrange(nodes), rng.uniform(5, 30)) for kind in kinds]
        # The other faults must also meet transfers that already count as hung.
        late_s = rng.choice((0.0, HUNG_S))
        faults += [replace(fault, at_s=fault.at_s + late_s) for fault in plan.faults]
        until_s = HANGS_S / 3
    faults.sort(key=lambda fault: fault.at_s)
    return replace(plan, theme=theme, jobs=jobs, faults=tuple(faults), faults_until_s=until_s)


def _with_outputs_and_queries(plan: Plan) -> Plan:
    """Add holder queries to every second plan, and ``cp`` outputs to every third."""
    rng = Random(f"outputs and queries {plan.seed}")
    nodes = plan.settings.nodes
    queries = tuple(
        HolderQuery(
            rng.random() * FAULTS_UNTIL_S,
            rng.randrange(nodes),
            rng.randrange(len(plan.sizes_bytes)),
        )
        for _ in range(4 if rng.random() < 1 / 2 else 0)
    )
    outputs = []
    for _ in range(rng.randint(1, 3) if rng.random() < 1 / 3 else 0):
        node = rng.randrange(nodes)
        size_bytes = rng.randint(1, min(max(plan.sizes_bytes), 3 * CHUNK_BYTES))
        offer_s = rng.choice((0.0, rng.random() * 0.2))
        # Before the offer, while the replica is being added, or well after that.
        delays_s = (0.0, offer_s + plan.settings.publish_s / 2, 1 + rng.random())
        readers = tuple(
            (rng.choice(delays_s), rng.choice((node, rng.randrange(nodes))))
            for _ in range(rng.randint(0, 3))
        )
        outputs.append(Output(rng.random() * 4, node, size_bytes, offer_s, readers))
    return replace(plan, outputs=tuple(outputs), queries=queries)


def _with_disk_faults(plan: Plan) -> Plan:
    """Add slow recovery and manifests to half of the plans with traps.

    Plans in which replicas are lost anyway may also lose one of a node's two disks.
    """
    rng = Random(f"disk faults {plan.seed}")
    nodes = plan.settings.nodes
    if not THEMES[plan.theme][1] or rng.random() < 0.5:
        return plan
    kinds = rng.choices(DISK_TRAPS, k=rng.randint(5, 40))
    if "disk lost" in THEMES[plan.theme][0]:
        kinds += [DISK_EVENT] * rng.randint(1, 3)
    faults = [
        Fault(
            rng.random() * FAULTS_UNTIL_S * (1 if kind == DISK_EVENT else rng.random()),
            kind,
            rng.randrange(nodes),
            rng.randrange(nodes),
            rng.random() ** 4,
        )
        for kind in kinds
    ]
    return replace(plan, faults=tuple(sorted([*plan.faults, *faults], key=lambda each: each.at_s)))


def _with_firewalls(plan: Plan) -> Plan:
    """The same cluster with one to three firewall rules, instead of its faults or besides them."""
    rng = Random(f"firewalls {plan.seed}")
    nodes = plan.settings.nodes
    only = rng.random() < 0.5
    faults = [
        Fault(
            rng.choice((0.0, rng.random() * 3)),
            rng.choice(list(FIREWALLS)),
            rng.randrange(nodes),
            rng.randrange(nodes),
            FIREWALLS_S if only else rng.uniform(1, FAULTS_UNTIL_S),
            rng.random(),
        )
        for _ in range(rng.randint(1, 3))
    ]
    faults = sorted(faults if only else [*faults, *plan.faults], key=lambda fault: fault.at_s)
    if not only:
        return replace(plan, theme=ALSO_FIREWALLS, faults=tuple(faults))
    jobs = tuple(replace(job, can_read=True) for job in plan.jobs)
    return replace(
        plan, theme=ONLY_FIREWALLS, jobs=jobs, faults=tuple(faults), faults_until_s=FIREWALLS_S
    )


def _with_racks(settings: ClusterSettings) -> ClusterSettings:
    """Put the nodes of every third plan in racks. The last rack may have a single node."""
    rng = Random(f"racks {settings.seed}")
    if rng.random() < 2 / 3:
        return settings
    nodes = rng.choice((1, 2, 3, 4))
    rate = settings.node_rate * rng.choice((1, nodes))
    return replace(settings, rack_nodes=nodes, rack_rate=rate)


def _with_tiny_files(plan: Plan, rng_seed: str) -> Plan:
    """Add small files and batch requests to every second plan."""
    rng = Random(rng_seed)
    if rng.random() < 0.5:
        return plan
    nodes = range(plan.settings.nodes)
    sizes = [rng.randint(1, rng.choice((1, 3)) * CHUNK_BYTES) for _ in range(rng.randint(2, 6))]
    # Each must fit on a disk that was sized for the other files.
    capacity_bytes = max(plan.settings.disk_bytes, *sizes)
    first = len(plan.sizes_bytes)
    jobs = [
        Job(rng.random() * 2.0, rng.choice(nodes), first + number, "ada", True, CHUNK_BYTES)
        for number in range(len(sizes))
    ]
    spread_s = rng.choice((0.0, 2.0, 6.0))
    together = [Together(rng.random() * spread_s, rng.choice(nodes)) for _ in range(len(nodes))]
    return replace(
        plan,
        settings=replace(plan.settings, disk_bytes=capacity_bytes),
        sizes_bytes=(*plan.sizes_bytes, *sizes),
        jobs=tuple(sorted([*plan.jobs, *jobs], key=lambda job: job.at_s)),
        tiny_files=len(sizes),
        together=tuple(together),
    )


def _without_tracker(plan: Plan) -> Plan:
    """The same cluster with a long tracker outage that begins in the first second."""
    rng = Random(f"without the tracker {plan.seed}")
    nodes = plan.settings.nodes
    lost = rng.choice(("tracker killed", "tracker killed", "tracker stopped", "journal lost"))
    faults = [Fault(rng.random(), lost, duration_s=rng.uniform(8.0, WITHOUT_TRACKER_S))]
    for _ in range(rng.randint(0, 6)):
        fault = Fault(
            rng.random() * WITHOUT_TRACKER_S,
            rng.choice(_FAILOVER_EVENTS),
            rng.randrange(nodes),
            rng.randrange(nodes),
            rng.expovariate(1 / 6.0),
            rng.random(),
        )
        faults.append(fault)
    stretch = WITHOUT_TRACKER_S / FAULTS_UNTIL_S
    jobs = [replace(job, at_s=job.at_s * stretch, can_read=True) for job in plan.jobs]
    copies = [replace(copy, at_s=copy.at_s * stretch) for copy in plan.copies]
    together = [replace(each, at_s=each.at_s * stretch) for each in plan.together]
    outputs = [replace(each, at_s=each.at_s * stretch) for each in plan.outputs]
    queries = [replace(each, at_s=each.at_s * stretch) for each in plan.queries]
    return replace(
        plan,
        theme=WITHOUT_TRACKER,
        jobs=tuple(jobs),
        copies=tuple(copies),
        faults=tuple(sorted(faults, key=lambda fault: fault.at_s)),
        together=tuple(together),
        faults_until_s=WITHOUT_TRACKER_S,
        outputs=tuple(outputs),
        queries=tuple(queries),
    )


def _draw_settings(rng: Random, seed: int, nodes: int, sizes: Sequence[int]) -> ClusterSettings:
    slots_max = rng.randint(1, 3)
    # Three readers can each read a piece within the lease margin. At the low rates, a slowed file
    # server makes a range take longer than a lease.
    rate = rng.choice((1e6, 3e6, 12e6, 24e6))
    capacity_bytes = float("inf")
    if rng.random() < 0.25:
        capacity_bytes = max(sizes) * rng.choice((1.0, 1.2, 2.0))
    return ClusterSettings(
        nodes=nodes,
        seed=seed,
        node_rate=rate * rng.choice((1, 2)),
        file_server_rate=rate,
        slots_max=slots_max,
        uploads_max=rng.choice((1, 2, 4)),
        peers_max=rng.choice((4, 40)),
        latency_s=rng.choice((0.0002, 0.01)),
        check_every=1,
        originals=True,
        piece_bytes=CHUNK_BYTES // 2,
        reader_cost=rng.choice((0.0, 0.05)),
        disk_bytes=capacity_bytes,
        clock_spread_s=rng.choice((0.0, 500.0)),
        clock_drift=rng.choice((0.0, 0.0005)),
    )


def _draw_jobs(
    rng: Random, nodes: int, files: int, *, mixed_chunk_sizes: bool, all_read: bool
) -> tuple[Job, ...]:
    spread_s = rng.choice((0.0, 1.0, 4.0))
    jobs = []
    for file in range(files):
        readers = rng.sample(range(nodes), rng.randint(1, nodes))
        for node in rng.sample(range(nodes), rng.randint(1, nodes)):
            size_bytes = CHUNK_BYTES << (rng.randint(0, 1) if mixed_chunk_sizes else 0)
            can_read = all_read or node in readers or rng.random() < 0.7
            at_s = rng.random() * spread_s
            jobs.append(Job(at_s, node, file, rng.choice(("ada", "bob")), can_read, size_bytes))
        # At least one job can read the file.
        at_s = rng.random() * spread_s
        jobs.append(Job(at_s, readers[0], file, "ada", True, CHUNK_BYTES))
    return tuple(sorted(jobs, key=lambda job: job.at_s))


def _draw_faults(rng: Random, theme: str, nodes: int) -> tuple[Fault, ...]:
    events, prefixes = THEMES[theme]
    traps = [kind for kind in TRAPS if kind.startswith(tuple(prefixes))] if prefixes else []
    traps = [kind for kind in traps if kind not in (*DISK_TRAPS, SLOW_SPAN)]
    if "chunk corrupted" in traps and rng.random() < 0.6:
        traps.remove("chunk corrupted")  # with it, few nodes stay trusted for long
    weights = [MILD if kind in MILD_TRAPS else 1 for kind in traps]
    if traps and rng.random() < 0.3:  # one kind of fault dominates
        weights[rng.randrange(len(traps))] = DOMINANT
    corrupting = rng.randrange(nodes)
    faults = []
    for _ in range(rng.randint(1, EVENTS_MAX) if events else 0):
        fault = Fault(
            rng.random() * FAULTS_UNTIL_S,
            rng.choice(list(events)),
            rng.randrange(nodes),
            rng.randrange(nodes),
            rng.expovariate(1 / 3.0),
            rng.random(),
        )
        faults.append(fault)
    for _ in range(rng.randint(20, TRAPS_MAX) if traps else 0):
        kind = rng.choices(traps, weights)[0]
        least_s, most_s = TRAPS[kind]
        node = corrupting if kind == "chunk corrupted" else rng.randrange(nodes)
        at_s = rng.random() * FAULTS_UNTIL_S
        # Mostly short delays: constant delays of seconds would stop all progress.
        duration_s = least_s + (most_s - least_s) * rng.random() ** 4
        faults.append(Fault(at_s, kind, node, duration_s=duration_s))
    return tuple(sorted(faults, key=lambda fault: fault.at_s))


def _draw_copies(seed: int, settings: ClusterSettings) -> tuple[Copy, ...]:
    """Copies for every second plan: mostly short, some long enough to make others wait."""
    rng = Random(f"copies {seed}")
    copies = []
    for _ in range(rng.randint(1, 5) if rng.random() < 0.5 else 0):
        alone_s = rng.uniform(8, 14) if rng.random() < 0.15 else rng.uniform(0.05, 3)
        size_bytes = int(settings.file_server_rate * alone_s)
        user = rng.choice(("ada", "bob", "eve"))
        copies.append(Copy(rng.random() * 5, rng.randrange(settings.nodes), user, size_bytes))
    return tuple(sorted(copies, key=lambda copy: copy.at_s))


def _draw_corrupting_peer(seed: int, theme: str, nodes: int) -> tuple[Fault, ...]:
    """Sometimes one node sends only corrupt data. Never two: distrust is permanent."""
    rng = Random(f"liar {seed}")
    if theme not in ("chunks", "everything", "file server") or rng.random() > 0.3:
        return ()
    return (Fault(0.0, "peer lies", rng.randrange(nodes), duration_s=rng.uniform(1, 8)),)
