"""Mutation testing: bugs planted in the production state machines, for the campaign to find.

``python -m simulations planted_bugs`` plants one bug at a time and runs seeds until one fails. A
bug is a text substitution in one function's source. One that no longer applies is an error.
"""

from __future__ import annotations

import argparse
import inspect
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from importlib import import_module
from types import FunctionType
from typing import Any

from simulations.campaign import gossip_seed_run, seed_run


@dataclass(frozen=True, slots=True)
class PlantedBug:
    """``function`` (module:Class.function) with ``before`` replaced by ``after``."""

    name: str
    function: str
    before: str
    after: str


@contextmanager
def planted(bug: PlantedBug) -> Iterator[None]:
    """Apply a bug within the block. Raises ValueError if it does not apply.

    The function object's code is replaced, so modules that imported it by name see the bug too.
    """
    module_name, path = bug.function.split(":")
    module = import_module(f"swarmcache.{module_name}")
    owner: object = module
    *owners, name = path.split(".")
    for part in owners:
        owner = getattr(owner, part)
    found = inspect.getattr_static(owner, name)
    function = found.fget if isinstance(found, property) else found
    assert isinstance(function, FunctionType), f"{bug.function} is not a function"
    source = textwrap.dedent(inspect.getsource(function))
    if source.count(bug.before) != 1:
        raise ValueError(f"{bug.name}: {bug.before!r} must occur exactly once in {bug.function}")
    source = source.replace(bug.before, bug.after)
    namespace: dict[str, Any] = {}
    code = compile(f"from __future__ import annotations\n{source}", f"<{bug.name}>", "exec")
    exec(code, vars(module), namespace)
    changed: Any = namespace[name]
    if isinstance(changed, property):
        changed = changed.fget
    former = function.__code__
    function.__code__ = changed.__code__
    try:
        yield
    finally:
        function.__code__ = former


def find(bug: PlantedBug, seeds: range) -> tuple[int, str] | None:
    """The first seed that fails with this bug and its failure, or None."""
    run_seed = (
        gossip_seed_run.run_seed
        if bug.function.startswith("membership.logic.gossip.")
        else seed_run.run_seed
    )
    with planted(bug):
        for seed in seeds:
            failure = run_seed(seed).failure
            if failure is not None:
                return seed, failure
    return None


def main(arguments: list[str]) -> int:
    """Print the results. Exit status: 0 if at least 95 % of the bugs are found, else 1."""
    parser = argparse.ArgumentParser(
        prog="python -m simulations planted_bugs",
        description="Plant each bug in the state machines and run seeds until it is found.",
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
    )
    parser.add_argument("--seeds", type=int, default=1000, help="seeds to try per bug")
    parser.add_argument("--first-seed", type=int, default=0, help="the first seed")
    parser.add_argument("--only", default="", help="only bugs whose name contains this text")
    asked = parser.parse_args(arguments)
    bugs = [bug for bug in BUGS if asked.only in bug.name]
    missed = 0
    for bug in bugs:
        found = find(bug, range(asked.first_seed, asked.first_seed + asked.seeds))
        missed += found is None
        what = f"seed {found[0]:4}: {found[1][:90]}" if found is not None else "not found"
        print(f"{bug.name:60} {what}", flush=True)
    print(f"{len(bugs) - missed} of {len(bugs)} found")
    return int(missed > 0.05 * len(bugs))


BUGS = (
    # --- download ----
    PlantedBug(
        "a corrupt chunk is accepted",
        "engine.logic.node.torrenting.download:Download.chunk_corrupt",
        "self._end_request(chunk, node, now_s)\n    self.distrust(node)",
        "self.chunk_arrived(chunk, node, now_s)",
    ),
    PlantedBug(
        "a distrusted peer is asked again",
        "engine.logic.node.torrenting.availability:Availability.distrust",
        "peer.source = False",
        "peer.failures = 0",
    ),
    PlantedBug(
        "a chunk whose request failed is forgotten",
        "engine.logic.node.torrenting.availability:ChunkStates.request_ends",
        "self._miss_again(chunks)",
        "pass",
    ),
    PlantedBug(
        "a request that has ended still counts",
        "engine.logic.node.torrenting.window:Window.end",
        "del pipeline.requests[first]",
        "pass",
    ),
    PlantedBug(
        "rare chunks are not announced",
        "engine.logic.node.torrenting.announcements:Announcements.add",
        "self._announcer.add(chunks, urgent=only_here)",
        "pass",
    ),
    PlantedBug(
        "a busy peer is not asked again",
        "engine.logic.node.torrenting.peer_view:Backoffs.wait_for_busy",
        "now_s + peer.busy_backoff_s",
        "now_s + 1e6",
    ),
    PlantedBug(
        "hedged requests have no limit",
        "engine.logic.node.torrenting.pickers:Endgame._may_hedge",
        "self.hedges >= self._hedges_max",
        "False",
    ),
    PlantedBug(
        "the unread chunks of an ended lease are forgotten",
        "engine.logic.node.torrenting.availability:ChunkStates.read_ends",
        "self._miss_again(chunks)",
        "pass",
    ),
    PlantedBug(
        "the last chunk is not waited for",
        "engine.logic.node.torrenting.download:Download.complete",
        "self._chunks.held == self._chunks.full",
        "(self._chunks.full & ~self.held).bit_count() <= 1",
    ),
    PlantedBug(
        "chunks of a peer that is gone still count",
        "engine.logic.node.torrenting.download:Download.remove_peer",
        "self.availability.remove(peer, peer.mask)",
        "pass",
    ),
    PlantedBug(
        "held chunks are not announced to a new partner",
        "engine.logic.node.torrenting.announcements:Announcements.greet",
        "self._haves(peer.announced)",
        "self._haves(0)",
    ),
    # --- node -------------------------------------------------------------------------------------
    PlantedBug(
        "only one waiting request gets a reply",
        "engine.logic.node.downloads:Downloads._answer_cached",
        "for request in fetching.interest.requests:",
        "for request in list(fetching.interest.requests)[:1]:",
    ),
    PlantedBug(
        "replicas are not announced to a new tracker",
        "engine.logic.node.state:NodeState._handle_tracker_connection",
        "effects.append(ev.AnnounceReplicas())",
        "pass",
    ),
    PlantedBug(
        "downloads do not join again after a new connection",
        "engine.logic.node.state:NodeState._handle_tracker_connection",
        "if fetching.on_disk and fetching.version.size_bytes:",
        "if False:",
    ),
    PlantedBug(
        "leases are not reported to a new tracker",
        "engine.logic.node.state:NodeState._handle_tracker_connection",
        "self.leases.held()",
        "[]",
    ),
    PlantedBug(
        "a holder reads on when its lease is over",
        "engine.logic.node.leases:Leases.may_read",
        "now_s < self.until_s",
        "now_s < self.until_s + 60",
    ),
    PlantedBug(
        "a hung reader keeps its lease",
        "engine.logic.node.leases:NodeLease.hung_at_s",
        "self.timeout_s",
        "1000 * self.timeout_s",
    ),
    PlantedBug(
        "a hung writer keeps its lease",
        "engine.logic.node.writes:Writes._note_busy",
        "busy_s < HUNG_S",
        "True",
    ),
    PlantedBug(
        "hung nodes occupy no slots",
        "engine.logic.tracker.slot_ledger:SlotLedger.free",
        " - occupied_by_hung",
        "",
    ),
    PlantedBug(
        "a slow read of another node is a stall",
        "engine.logic.node.downloads:Downloads.renewed",
        "version_id in slow",
        "False",
    ),
    PlantedBug(
        "a file with pending I/O is dropped",
        "engine.logic.node.pending_io:PendingIO.drop",
        "if version_id in self._counts:",
        "if False:",
    ),
    PlantedBug(
        "a stalled request never times out",
        "engine.logic.node.fetching:Fetching.take_timed_out",
        "now_s >= self._deadline_s(since_s)",
        "now_s >= self._deadline_s(since_s) + 5000",
    ),
    PlantedBug(
        "the end of a lease is not reported",
        "engine.logic.node.reads:LeasedReads._report_end",
        "self._session.send(done, effects)",
        "pass",
    ),
    PlantedBug(
        "a lease that was cancelled is not given back",
        "engine.logic.node.reads:LeasedReads._report_end",
        "self._session.send(cancelled, effects)",
        "pass",
    ),
    PlantedBug(
        "idle connections are kept",
        "engine.logic.node.torrenting.partners:Partners._tick",
        "effects.append(HangUp(partner.address.node))",
        "pass",
    ),
    PlantedBug(
        "an old replica is not offered",
        "engine.logic.node.torrenting.seeding:Seeds.greet",
        "effects.append(LoadManifest(version_id))",
        "pass",
    ),
    PlantedBug(
        "the tracker is not told that a replica is gone",
        "engine.logic.node.torrents:Torrents._end_seed",
        "self._session.send(Leave(version_id), effects)",
        "pass",
    ),
    PlantedBug(
        "a broken connection is not redialled",
        "engine.logic.node.torrenting.partners:Partners._tick",
        "self._dial(partner, effects)",
        "pass",
    ),
    PlantedBug(
        "a download is not retried after a disk failure",
        "engine.logic.node.downloads:Downloads.retry",
        "self._reserve(fetching, effects)",
        "pass",
    ),
    PlantedBug(
        "replicas with another chunk size are offered",
        "engine.logic.node.torrenting.seeding:Seed.has_chunk_size",
        "wanted_bytes in (0, self.chunk_size_bytes)",
        "True",
    ),
    PlantedBug(
        "a complete replica is not announced to partners",
        "engine.logic.node.torrenting.seeding:Seeds.serve",
        'effects.append(SendToPeer(node, Have(version_id, [], b"", complete=True)))',
        "pass",
    ),
    PlantedBug(
        "a holder query gets no reply when the tracker is lost",
        "engine.logic.node.tracker_queries:TrackerQueries.tracker_lost",
        "for request in sorted(self._holders)",
        "for request in ()",
    ),
    # --- tracker ----------------------------------------------------------------------------------
    PlantedBug(
        "deadlines are sent on the wrong clock",
        "engine.logic.tracker.grants:holder_deadline_s",
        "node.clock_s + (now_s - node.clock_at_s)",
        "now_s",
    ),
    PlantedBug(
        "a lost node's slots are freed immediately",
        "engine.logic.tracker.state:TrackerState._lose_node",
        "reading = ",
        "for leased in map(self._grants.ranges.get, node.leases):\n"
        "        self._servers.ledger(leased.file_server).leases[leased.lease_id].until_s = now_s\n"
        "    reading = ",
    ),
    PlantedBug(
        "a restarted tracker knows nothing of leases",
        "engine.logic.tracker.grants:Grants.__init__",
        "dict(earlier_leases)",
        "{}",
    ),
    PlantedBug(
        "a restarted tracker does not wait for long enough",
        "engine.logic.tracker.grants:Grants.__init__",
        "now_s + LEASE_S if self._earlier else now_s",
        "now_s",
    ),
    PlantedBug(
        "an acting tracker grants immediately",
        "membership.logic.failover:Failover._begin",
        "max(self._lost_s + ACTING_GRANTS_S, now_s + LEASE_S + WATCH_S)",
        "now_s",
    ),
    PlantedBug(
        "a tracker grants immediately after an outage",
        "engine.logic.tracker.handover:Handover._hold",
        "self.until_s = now_s + HANDOVER_S",
        "pass",
    ),
    PlantedBug(
        "the partners of a lost guardian are not asked",
        "engine.logic.tracker.torrents:TrackerTorrents._take_over",
        "not likely",
        "True",
    ),
    PlantedBug(
        "a search without replies never ends",
        "engine.logic.tracker.torrents:TrackerTorrents._search",
        "self._timers.set(query_id, now_s + self._query_s)",
        "pass",
    ),
    PlantedBug(
        "a partner link is recorded on one side only",
        "engine.logic.tracker.partner_graph:PartnerGraph.link",
        "two.partners.add(name)",
        "pass",
    ),
    PlantedBug(
        "chunks of a lease that ran out are lost",
        "engine.logic.tracker.torrents:TrackerTorrents.reading_ran_out",
        "self._take_over(torrent, chunks, likely, now_s, effects)",
        "pass",
    ),
    PlantedBug(
        "a lost node is not taken off its searches",
        "engine.logic.tracker.torrents:TrackerTorrents.lose_node",
        "if name in search.waiting:",
        "if False:",
    ),
    PlantedBug(
        "a lost node is still a holder",
        "engine.logic.tracker.replicas:TrackerReplicas.lose_node",
        "self._holders.pop(node, None)",
        "None",
    ),
    PlantedBug(
        "a lost node is looked for among the readers of its other torrents",
        "engine.logic.tracker.state:TrackerState._lose_node",
        "self._torrents.lose_node(name, reading, now_s, effects)",
        "self._grants.grant_all(now_s, effects)\n"
        "    self._torrents.lose_node(name, reading, now_s, effects)",
    ),
    PlantedBug(
        "a failed reader never gets another lease",
        "engine.logic.tracker.grants:Grants._can_read",
        "member.failed_s + READ_AGAIN_S <= now_s",
        "False",
    ),
    PlantedBug(
        "heartbeats renew nothing",
        "engine.logic.tracker.state:TrackerState._heartbeat",
        "self._grants.renew(node, now_s)",
        "pass",
    ),
    # --- racks ----
    PlantedBug(
        "a partner's incoming chunk never expires",
        "engine.logic.node.torrenting.pickers:RackView.brings",
        "self._timers.set(chunk, now_s + COMING_S)",
        "pass",
    ),
    PlantedBug(
        "a failed cross-rack request still counts",
        "engine.logic.node.torrenting.download:Download._end_request",
        "self._announcements.stop_bringing(lacking)",
        "pass",
    ),
    PlantedBug(
        "a removed node still counts as a cross-rack partner",
        "engine.logic.tracker.partner_graph:PartnerGraph.remove",
        "position.far -= self._are_far(gone, position)",
        "pass",
    ),
    # --- writes ----
    PlantedBug(
        "a promise that has run out is renewed",
        "engine.logic.node.writes:Writes._advance",
        "now_s < write.promised_until_s and ",
        "",
    ),
    PlantedBug(
        "an unresponsive writer is promised more time",
        "engine.logic.node.writes:Writes._advance",
        "if write.unanswered:",
        "if False:",
    ),
    PlantedBug(
        "the slot of a client that is gone is not given back",
        "engine.logic.node.writes:Writes.gone",
        "self._give_up_slot(write, effects)",
        "pass",
    ),
    PlantedBug(
        "a client asks for a slot once only",
        "engine.logic.node.writes:Writes.tracker_lost",
        "write.requested = False",
        "pass",
    ),
    PlantedBug(
        "a lost node's write slots are freed immediately",
        "engine.logic.tracker.writes:TrackerWrites.lose_node",
        "self._remove(write)",
        "self._drop(write)",
    ),
    PlantedBug(
        "heartbeats do not renew write leases",
        "engine.logic.tracker.writes:TrackerWrites.renew",
        "self._ledger(write.file_server).renew(write.lease_id, until_s)",
        "pass",
    ),
    # --- replicas from cp ----
    PlantedBug(
        "a replica from cp is not announced",
        "engine.logic.node.disk_events:DiskEvents._handle_added",
        "self._session.send(control.Replicas([version_id]), effects)",
        "pass",
    ),
    PlantedBug(
        "a replica from cp is added during a download",
        "engine.logic.node.disk_events:DiskEvents._handle_offered",
        "version_id in self._downloads.wanted or version_id in self._downloads.pending_io",
        "False",
    ),
    PlantedBug(
        "requests blocked by a replica from cp download it again",
        "engine.logic.node.disk_events:DiskEvents._handle_added",
        "self._downloads.answer_blocked(version_id, now_s, effects)",
        "pass",
    ),
    # --- batches of small files -------------------------------------------------------------------
    PlantedBug(
        "the files of a batch are not announced",
        "engine.logic.node.batched_files:BatchedFiles.close_group",
        "self._session.send(control.Replicas(arrived), effects)",
        "pass",
    ),
    PlantedBug(
        "a file without holders stays in its batch",
        "engine.logic.node.batches:Batches.holders_received",
        "self._leave(batch, [each for each in asked if each not in later])",
        "pass",
    ),
    PlantedBug(
        "files that another group brings are not asked for again",
        "engine.logic.node.batches:Batches._advance",
        "batch.query is None and now_s >= batch.ask_at_s",
        "False",
    ),
    # --- slots, timers, eviction ----
    PlantedBug(
        "one slot too many",
        "engine.logic.tracker.slot_ledger:SlotLedger.free",
        "self.slots_max - len(self.leases)",
        "self.slots_max + 1 - len(self.leases)",
    ),
    PlantedBug(
        "slots are free before their leases have run out",
        "engine.logic.tracker.slot_ledger:SlotLedger.expired",
        "lease.until_s <= now_s",
        "lease.until_s - 1.5 <= now_s",
    ),
    PlantedBug(
        "an upload slot is never free again",
        "engine.logic.node.torrenting.upload_slots:UploadSlots.leave",
        "self._uploads.pop(upload, None)",
        "pass",
    ),
    PlantedBug(
        "uploads have no limit",
        "engine.logic.node.torrenting.upload_slots:UploadSlots.admit",
        "taken < self._uploads_max or (",
        "True or (",
    ),
    PlantedBug(
        "a deadline cannot be moved earlier",
        "engine.logic.timers:Timers.set_by",
        "at_s < former_s",
        "at_s > former_s",
    ),
    PlantedBug(
        "too much is evicted",
        "store.logic.eviction:choose_victims",
        "return _without_needless(victims, freed_bytes - wanted_bytes)",
        "return victims",
    ),
    PlantedBug(
        "too little is evicted",
        "store.logic.eviction:choose_victims",
        "if freed_bytes >= wanted_bytes:",
        "if victims:",
    ),
    PlantedBug(
        "a held chunk can still be picked",
        "engine.logic.node.torrenting.chunk_picker:ChunkPicker.forget",
        "others = self._full ^ mask",
        "return",
    ),
    # --- directories ----
    PlantedBug(
        "a grant outlasts its lease",
        "directories.logic.grants:Grants._extend",
        "self._may_read(grant.lease_id, now_s + GRANT_S)",
        "self._may_read(grant.lease_id, now_s)",
    ),
    PlantedBug(
        "the slot of a silent client is freed at once",
        "directories.logic.grants:Grants._end_reads",
        " and now_s >= grant.quiet_at_s",
        "",
    ),
    PlantedBug(
        "a grant is on the daemon's clock",
        "directories.logic.grants:Grants._extend",
        " + self._clock_ahead_s",
        "",
    ),
    PlantedBug(
        "a copy is committed before its last pack",
        "directories.logic.request:DirectoryRequest._handle_build",
        "if self._packs.done and not self._large:",
        "if not effects:",
    ),
    PlantedBug(
        "a failed build keeps the memory of its packs",
        "directories.logic.request:DirectoryRequest._handle_releasing",
        "self._packs.release()",
        "pass",
    ),
    PlantedBug(
        "any copy answers a request with max_stale",
        "directories.logic.request:DirectoryRequest._start",
        "ev.Recall(goal.called_s - goal.stale_s)",
        "ev.Recall(-math.inf)",
    ),
    # --- gossip ----
    PlantedBug(
        "a suspect does not refute",
        "membership.logic.gossip.members:LocalRecord.refute",
        "if epoch < self.epoch:",
        "if True:",
    ),
    PlantedBug(
        "a suspect gets no final probe",
        "membership.logic.gossip.state:GossipState._final_probe",
        "final=True",
        "final=False",
    ),
    PlantedBug(
        "the daemon is not told of a death",
        "membership.logic.gossip.state:GossipState._report_dead",
        "self._dead[node] = None",
        "pass",
    ),
    PlantedBug(
        "a new profile is not taken",
        "membership.logic.gossip.state:GossipState._take_profiles",
        "known == profile",
        "known is not None",
    ),
    PlantedBug(
        "a readmitted node keeps its tombstone",
        "membership.logic.gossip.suspicion:Claims.readmit",
        "self.gone.pop(subject, None)",
        "self.gone.get(subject)",
    ),
    PlantedBug(
        "every dead claim is believed",
        "membership.logic.gossip.suspicion:Claims.receive",
        "claim.kind is RumourKind.DEAD and",
        "False and",
    ),
    PlantedBug(
        "survivors ask the dead for help",
        "membership.logic.gossip.failure_detector:Probes.witnesses",
        "if not self.health:",
        "if True:",
    ),
    PlantedBug(
        "a dead seed is contacted for ever",
        "membership.logic.gossip.state:GossipState._sync",
        " and now_s < self._joins_until_s",
        "",
    ),
    PlantedBug(
        "accusations are sent without an ack",
        "membership.logic.gossip.broadcast:Broadcast._may_send",
        "heard_s >= claim.since_s - HEARD_S",
        "True",
    ),
)
