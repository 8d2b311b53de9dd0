"""Crashes, stops and restarts of simulated daemons and the tracker.

* Killed: the kernel closes the sockets, so peers notice immediately. Written data survives.
* Power cut: connections go silent, and part of the data that was not durable is lost.
* Stopped: the clock keeps running and connections stay open until they time out. The process
  handles its queued events when it resumes.
"""

from __future__ import annotations

from dataclasses import dataclass
from random import Random

from simulations.model.cluster import Cluster
from simulations.model.control_plane import SILENCE_S
from simulations.model.nodes import Node
from simulations.model.tracker_host import TrackerHost


@dataclass(frozen=True, slots=True)
class Stop:
    """One stop of a process. ``number`` distinguishes it from later stops."""

    node: Node | None
    number: int


class Processes:
    """Starts and signals all daemons and the tracker, as an init system or admin would."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._engine = cluster.engine

    def _after(self, delay_s: float) -> float:
        return self._engine.now_s + delay_s

    # --- daemons ---------------------------------------------------------------------------------

    def kill(self, node: Node, *, keeps: float = 1.0) -> None:
        """SIGKILL. ``keeps``: the fraction of each partial file that the next daemon can use."""
        if not node.alive:
            return
        self._end(node, notice_s=self._cluster.settings.latency_s)
        rng = Random(f"{node.name} {node.incarnation}")
        for replica in node.disk.replicas.values():
            if not replica.published:
                replica.digests = {
                    chunk: digest
                    for chunk, digest in replica.digests.items()
                    if rng.random() < keeps
                }

    def cut_power(self, node: Node, *, keeps: float = 0.5) -> None:
        """Power off the host. ``keeps``: the fraction of non-durable data that survives."""
        node.powered = False
        if node.alive:
            self._end(node, notice_s=SILENCE_S)
        else:  # its clients may have outlived the daemon
            self._cluster.writers.daemon_ended(node)
        rng = Random(f"{node.name} {node.incarnation} power")
        for version_id, replica in list(node.disk.replicas.items()):
            if not replica.durable:
                kept = [chunk for chunk in replica.digests if rng.random() < keeps]
                node.disk.invalidate(version_id, kept)

    def _end(self, node: Node, notice_s: float) -> None:
        cluster = self._cluster
        cluster.groups.forget(node)
        for fetch in list(cluster.transfers.fetches[node]):
            cluster.network.stop(fetch)
            cluster.transfers.leave_source(fetch)
        served = list(cluster.transfers.serving[node])
        for reading in cluster.readings.active.pop(node, {}):
            if reading.flow is not None:
                cluster.network.stop(reading.flow)
            cluster.file_server.leave(reading)
        links, session, incarnation = dict(node.connected), node.session, node.incarnation
        acting = cluster.failover.acting.pop(node, None)
        cluster.transfers.forget(node)
        node.terminate()
        if acting is not None:
            for each, user in list(acting.sessions.items()):
                self._engine.at(
                    self._after(notice_s), cluster.control.tracker_lost, (user, each, "ended")
                )
        cluster.failover.end_daemon(node)
        for fetch in served:
            if fetch.source_incarnation == incarnation:
                cluster.network.stop(fetch)
                fetch.admitted = False
                if notice_s < SILENCE_S:
                    self._engine.at(self._after(notice_s), cluster.transfers.reset, fetch)
                else:
                    cluster.transfers.fails_if_it_stalls(fetch)
        for name, link in links.items():
            lost = (cluster.nodes[name], node.name, link)
            self._engine.at(self._after(notice_s), cluster.control.link_lost, lost)
        if session is not None:
            self._engine.at(self._after(notice_s), cluster.control.session_lost, session)
        for replica in node.disk.replicas.values():
            replica.active = False
        # Its clients fall back to the original path.
        for request in list(node.waiting):
            cluster.answer_without_daemon(node, request)
        cluster.writers.daemon_ended(node)
        cluster.directories.daemon_ended(node)
        for request in sorted(node.batches):
            cluster.batch_ended(node, request)

    def start(self, node: Node) -> None:
        """Start a daemon, booting the host if necessary."""
        if node.alive or node.lost:
            return
        if not node.powered:
            node.powered = True
            node.clock.reboot(self._engine.now_s)
        node.alive = True
        # The daemon adopts the replicas that its predecessor published.
        for replica in node.disk.replicas.values():
            replica.settled = replica.published
            replica.durable = replica.durable or replica.published
        self._cluster.failover.begin_daemon(node)

    def stop(self, node: Node) -> None:
        """SIGSTOP."""
        if not node.alive or node.stopped:
            return
        node.stopped = True
        node.stops += 1
        for fetch in list(self._cluster.transfers.serving[node]):
            self._cluster.transfers.suspend(fetch)
        self._engine.at(self._after(SILENCE_S), self._silent, Stop(node, node.stops))

    def _silent(self, stop: Stop) -> None:
        """Peers close their connections after a ping timeout; the node notices on resuming."""
        node = stop.node
        assert node is not None
        if not node.stopped or node.stops != stop.number:
            return
        for name in list(node.connected):
            self._cluster.control.break_link(node, self._cluster.nodes[name])
        if node.session is not None:
            self._cluster.control.lose_session(node.session, "silent")
        if (acting := self._cluster.failover.acting.get(node)) is not None:
            for session in list(acting.sessions):
                self._cluster.control.lose_session(session, "silent")

    def resume(self, node: Node) -> None:
        """SIGCONT."""
        if not node.stopped:
            return
        node.stopped = False
        for fetch in list(self._cluster.transfers.serving[node]):
            self._cluster.transfers.resume(fetch)
        self._catch_up(node)

    def _catch_up(self, process: Node | TrackerHost) -> None:
        inbox, process.inbox = process.inbox, []
        incarnation = process.incarnation
        for position, (action, argument) in enumerate(inbox):
            if process.incarnation != incarnation:
                return
            if process.stopped:
                process.inbox = [*inbox[position:], *process.inbox]
                return
            action(argument)

    # --- the tracker -----------------------------------------------------------------------------

    def kill_tracker(self) -> None:
        """SIGKILL. The journal survives."""
        host = self._cluster.tracker
        if not host.alive:
            return
        sessions = dict(host.sessions)
        host.terminate()
        for session, node in sessions.items():
            lost = (node, session, "the tracker has ended")
            self._engine.at(
                self._after(self._cluster.settings.latency_s),
                self._cluster.control.tracker_lost,
                lost,
            )

    def start_tracker(self) -> None:
        """Start a new tracker with the existing journal."""
        host = self._cluster.tracker
        if not host.alive:
            host.start(self._engine.now_s)
            self._cluster.arm_tracker(host)

    def stop_tracker(self) -> None:
        """SIGSTOP."""
        host = self._cluster.tracker
        if host.alive and not host.stopped:
            host.stopped = True
            host.stops += 1
            self._engine.at(self._after(SILENCE_S), self._tracker_silent, Stop(None, host.stops))

    def _tracker_silent(self, stop: Stop) -> None:
        host = self._cluster.tracker
        if host.stopped and host.stops == stop.number:
            for session in list(host.sessions):
                self._cluster.control.lose_session(session, "silent")

    def resume_tracker(self) -> None:
        """SIGCONT."""
        host = self._cluster.tracker
        if host.stopped:
            host.stopped = False
            self._catch_up(host)
