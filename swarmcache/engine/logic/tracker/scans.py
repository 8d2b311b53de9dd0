"""Request coalescing for directory scans. A part of ``TrackerState``.

A request accepts any snapshot whose scan began at or after a certain time. One node at a time scans
a directory, and its result answers all requests that accept it. The others share the next scan, so
a crowd costs about two. The right to scan is a lease that heartbeats renew. It takes no slot: the
scanning client asks for one like a writer.

All of this is soft state: a restarted tracker knows no snapshot, and the next request scans.

For example, 100 nodes ask for the current state of a directory, and the first one scans. The other
99 have asked after that scan began, so it may miss a change that they must see. One of them scans
again, and that snapshot answers the rest.

Invariants: a snapshot is named only to a request that accepts its start time, and only while a node
holds it; a directory with waiting requests is being scanned.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Collection

from msgspec import Struct, field

from swarmcache.engine.logic.timers import Timers
from swarmcache.engine.logic.tracker.events import TrackerEffect
from swarmcache.engine.logic.tracker.handover import LEASE_S
from swarmcache.engine.wire.control import EndScan, ScanResult, ScanRight, SnapshotId, WantScan
from swarmcache.values.ids import VersionId

SNAPSHOTS_MAX = 1 << 15  # about 15 MB; the least recently used one is forgotten

Requester = tuple[str, int]  # node, request id


class Request(Struct, frozen=True):
    received_s: float
    oldest_s: float  # the earliest acceptable start of a scan


class Scan(Struct):
    """A running scan and the requests that wait for it or for the next one, oldest first."""

    scanner: Requester
    began_s: float
    waiting: dict[Requester, Request] = field(default_factory=dict)


class TrackerScans:
    """The running scans and the latest snapshot of each directory, by ``DirectorySource.key``."""

    def __init__(
        self,
        holders: Callable[[VersionId], Collection[str]],
        send: Callable[[str, ScanRight | ScanResult, list[TrackerEffect]], None],
    ) -> None:
        self._holders = holders
        self._send = send
        self._scans: dict[bytes, Scan] = {}
        self._latest: OrderedDict[bytes, tuple[SnapshotId, float]] = OrderedDict()
        self._keys: dict[str, dict[int, bytes]] = {}  # of each node's open requests
        self._expiry: Timers[bytes] = Timers()

    def want(
        self, node: str, message: WantScan, now_s: float, effects: list[TrackerEffect]
    ) -> None:
        """Answer a request with a recent snapshot, or queue it, or give it the right to scan."""
        if message.request_id in self._keys.get(node, ()):
            return
        requester, key = (node, message.request_id), message.key
        request = Request(now_s, now_s - message.max_age_s)
        if self._answer(key, requester, request, effects):
            return
        self._keys.setdefault(node, {})[message.request_id] = key
        if key in self._scans:
            self._scans[key].waiting[requester] = request
        else:
            self._begin_next(key, {requester: request}, now_s, effects)

    def end(self, node: str, message: EndScan, now_s: float, effects: list[TrackerEffect]) -> None:
        """A node reports the result of its scan, or withdraws a request."""
        requester = (node, message.request_id)
        key = self._forget(requester)
        if key is None:
            return
        scan = self._scans[key]
        if scan.scanner != requester:
            del scan.waiting[requester]
            return

        if message.snapshot is not None:
            self._latest[key] = (message.snapshot, scan.began_s)
            self._latest.move_to_end(key)
            if len(self._latest) > SNAPSHOTS_MAX:
                self._latest.popitem(last=False)

        for other, request in list(scan.waiting.items()):
            if self._answer(key, other, request, effects):
                del scan.waiting[other]
                self._forget(other)
        self._begin_next(key, scan.waiting, now_s, effects)

    def renew(self, node: str, now_s: float) -> None:
        """Extend the rights to the scans that a node is running."""
        for request_id, key in self._keys.get(node, {}).items():
            if self._scans[key].scanner == (node, request_id):
                self._expiry.set(key, now_s + LEASE_S)

    def lose_node(self, node: str, now_s: float, effects: list[TrackerEffect]) -> None:
        """End a lost node's requests: the waiting ones first, so that none gets the scan right."""
        keys = self._keys.get(node, {})
        for each in sorted(keys, key=lambda it: self._scans[keys[it]].scanner == (node, it)):
            self.end(node, EndScan(each), now_s, effects)

    def wake_at_s(self) -> float | None:
        return self._expiry.next_at_s()

    def tick(self, now_s: float, effects: list[TrackerEffect]) -> None:
        """Pass on the scan rights of silent nodes."""
        for key in self._expiry.pop_due(now_s):
            node, request_id = self._scans[key].scanner
            self.end(node, EndScan(request_id), now_s, effects)

    def check(self) -> None:
        """Assert the invariants."""
        self._expiry.check()
        for key, scan in self._scans.items():
            assert self._expiry.at_s(key) is not None, "a right to scan never expires"
            for node, request_id in (scan.scanner, *scan.waiting):
                assert self._keys[node][request_id] == key, "a scan request is not indexed"
        indexed = sum(map(len, self._keys.values()))
        assert indexed == sum(1 + len(scan.waiting) for scan in self._scans.values())

    def _answer(
        self, key: bytes, requester: Requester, request: Request, effects: list[TrackerEffect]
    ) -> bool:
        """Name the latest snapshot, if the request accepts it."""
        if key not in self._latest:
            return False
        snapshot, began_s = self._latest[key]
        if began_s < request.oldest_s or not self._holders(snapshot.version_id):
            return False
        self._latest.move_to_end(key)
        node, request_id = requester
        self._send(node, ScanResult(request_id, snapshot, request.received_s - began_s), effects)
        return True

    def _begin_next(
        self,
        key: bytes,
        waiting: dict[Requester, Request],
        now_s: float,
        effects: list[TrackerEffect],
    ) -> None:
        """Let the oldest waiting request scan, or forget the scan if there is none."""
        if not waiting:
            del self._scans[key]
            self._expiry.set(key, None)
            return
        node, request_id = scanner = next(iter(waiting))
        del waiting[scanner]
        self._scans[key] = Scan(scanner, now_s, waiting)
        self._expiry.set(key, now_s + LEASE_S)
        self._send(node, ScanRight(request_id), effects)

    def _forget(self, requester: Requester) -> bytes | None:
        """Remove a request from the index, and return its directory's key if it was there."""
        node, request_id = requester
        keys = self._keys.get(node, {})
        key = keys.pop(request_id, None)
        if not keys:
            self._keys.pop(node, None)
        return key
