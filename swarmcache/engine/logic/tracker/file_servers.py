"""The file servers and their slot ledgers. Nodes name them by mount source."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable
from typing import TypeVar

from msgspec import Struct
from msgspec.structs import replace

from swarmcache.engine.logic.tracker.slot_ledger import SlotLedger
from swarmcache.engine.logic.tracker.statistics import ServerStatistics, TrackerStatistics
from swarmcache.engine.wire.control import (
    HeldLease,
    HeldWrite,
    HungMount,
    Join,
    Register,
    ToTracker,
    WantWrite,
)
from swarmcache.values.file_servers import BUCKET_SERVER_PREFIX, file_server_of

# Every local disk and every user mount is a file server, so their number grows without bound. The
# status keeps this many idle ones.
IDLE_SERVERS_MAX = 256

NamesServer = TypeVar("NamesServer", bound=HeldLease | HeldWrite | Join | WantWrite)


class ServerRecord(Struct):
    """What the tracker knows of one file server."""

    ledger: SlotLedger
    statistics: ServerStatistics
    read_bytes_per_s: float = 0.0  # the last measured rate of one slot


class FileServers:
    """All known file servers, by name. A lookup creates one if need be, and makes it active."""

    def __init__(self, slots_max: Callable[[str], int], statistics: TrackerStatistics) -> None:
        self._slots_max = slots_max
        self._statistics = statistics
        self.active: dict[str, ServerRecord] = {}  # with tickets or leases, now or recently
        self.idle: dict[str, ServerRecord] = {}  # all others, longest idle first

    def get(self, name: str) -> ServerRecord:
        server = self.active.get(name) or self.idle.pop(name, None)
        if server is None:
            statistics = self._statistics.of_server(name)
            is_bucket = name.startswith(BUCKET_SERVER_PREFIX)
            ledger = SlotLedger(self._slots_max(name), statistics, limits_hung=not is_bucket)
            server = ServerRecord(ledger, statistics)
        self.active[name] = server
        return server

    def ledger(self, name: str) -> SlotLedger:
        return self.get(name).ledger

    def set_idle_aside(self) -> None:
        """Move idle file servers out of ``active``, which is scanned after every event."""
        for name, server in list(self.active.items()):
            if server.ledger.idle:
                self.idle[name] = self.active.pop(name)
        while len(self.idle) > IDLE_SERVERS_MAX:
            oldest = next(iter(self.idle))
            del self.idle[oldest]
            self._statistics.forget_server(oldest)

    def check(self) -> None:
        for name, server in self.idle.items():
            assert server.ledger.idle and name not in self.active, "an idle file server is in use"


def with_file_servers(message: ToTracker, configured: Container[str]) -> ToTracker:
    """``message`` with each ``file_server`` field set to the key of its slot ledger."""
    if isinstance(message, (Join, WantWrite)):
        return _resolved(message, configured)
    if isinstance(message, Register):
        leases = [_resolved(lease, configured) for lease in message.leases]
        writes = [_resolved(write, configured) for write in message.writes]
        return replace(message, leases=leases, writes=writes)
    return message


def hung_by_file_server(
    mounts: Iterable[HungMount], configured: Container[str]
) -> dict[str, HungMount]:
    """One node's hung mounts by the key of their slot ledger, which several may share."""
    merged: dict[str, HungMount] = {}
    for mount in mounts:
        name = file_server_of(mount.file_server, configured)
        transfers, hung_s = mount.transfers, mount.hung_s
        if (other := merged.get(name)) is not None:
            transfers, hung_s = transfers + other.transfers, max(hung_s, other.hung_s)
        merged[name] = HungMount(name, transfers, hung_s)
    return merged


def _resolved(message: NamesServer, configured: Container[str]) -> NamesServer:
    """The message with its mount source replaced by the name of its file server."""
    return replace(message, file_server=file_server_of(message.file_server, configured))
