"""The keys of a cluster that encrypts its connections."""

from __future__ import annotations

from swarmcache.engine.wire.auth import ClusterKey, Keyring

OLD, NEW = (ClusterKey.from_secret(secret) for secret in (b"the old secret", b"the new secret"))


def keys(mode="require"):
    return Keyring([OLD], mode)
