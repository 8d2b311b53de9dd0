"""A process's version and network protocol number, as it states them in a handshake."""

from __future__ import annotations

import struct
from dataclasses import dataclass

from swarmcache.values.protocol_numbers import NETWORK_PROTOCOL, UNNUMBERED, describe_release

# Releases without a number send zeros or random bytes in this place, which lack the tag.
_TAG = b"rlse"
_FORMAT = struct.Struct("!4sB3s")  # tag, protocol number, one byte for each part of the version
_NO_VERSION = bytes(3)


@dataclass(frozen=True, slots=True)
class Release:
    """``protocol`` decides whether two processes work together; ``version`` is for display."""

    version: str
    protocol: int = NETWORK_PROTOCOL

    @classmethod
    def decode(cls, data: bytes) -> Release:
        tag, protocol, parts = _FORMAT.unpack(data)
        if tag != _TAG:
            return cls("", UNNUMBERED)
        return cls("" if parts == _NO_VERSION else ".".join(map(str, parts)), protocol)

    def encode(self) -> bytes:
        """Eight bytes. Only a version that begins with three numbers below 256 is included."""
        try:
            parts = bytes(map(int, self.version.split(".")[:3]))
        except ValueError:
            parts = _NO_VERSION
        return _FORMAT.pack(_TAG, self.protocol, parts)

    def __str__(self) -> str:
        return describe_release(self.version, self.protocol)
