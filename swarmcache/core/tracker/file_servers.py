"""Replaces the mount sources in a node's messages with the names of their file servers."""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import TypeVar

from msgspec.structs import replace

from swarmcache.base.file_servers import file_server_of
from swarmcache.protocol.control import (
    HeldLease,
    HeldWrite,
    HungMount,
    Join,
    Register,
    ToTracker,
    WantWrite,
)

Claim = TypeVar("Claim", bound=HeldLease | HeldWrite | Join | WantWrite)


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


def _resolved(claim: Claim, configured: Container[str]) -> Claim:
    return replace(claim, file_server=file_server_of(claim.file_server, configured))
