"""Parsing and formatting of sizes, durations, rates and addresses.

The ``parse`` functions accept a number or a string, as found in a TOML file, an environment
variable or an option, and return bytes or seconds. They raise ValueError with a text that can
follow the word "expected". This module does no I/O and knows no settings.

Invariant: ``parse`` exactly reverses the matching ``format`` function or ``str()``.
"""

from __future__ import annotations

import ipaddress
import re
from decimal import Decimal

from msgspec import Struct

from swarmcache.values.quantities import (
    DURATION_EXPECTED,
    DURATION_UNITS_MS,
    SIZE_EXPECTED,
    parse_duration,
    parse_size,
)
from swarmcache.values.quantities import rounded_size as rounded_size  # noqa: PLC0414

COUNT_MAX = 1_000_000


def format_size(size_bytes: int) -> str:
    """Format a size exactly, in the largest binary unit that divides it."""
    for letter, power in zip("PTGMK", range(5, 0, -1), strict=True):
        if size_bytes and size_bytes % 1024**power == 0:
            return f"{size_bytes // 1024**power}{letter}iB"
    return f"{size_bytes}B"


def format_duration(duration_s: float) -> str:
    """Format a duration exactly, in the largest unit that divides it."""
    for unit in ("d", "h", "m"):
        unit_s = DURATION_UNITS_MS[unit] / 1000
        if duration_s and duration_s % unit_s == 0:
            return f"{int(duration_s / unit_s)}{unit}"
    exact = Decimal(repr(duration_s))
    if 0 < duration_s < 1 and exact * 1000 == int(exact * 1000):
        return f"{int(exact * 1000)}ms"
    return f"{exact:f}".removesuffix(".0") + "s"


def parse_duration_above_zero(value: object) -> float:
    """Parse a positive duration in seconds. Raises ValueError."""
    duration_s = parse_duration(value)
    if duration_s == 0:
        raise ValueError(f"{DURATION_EXPECTED}, more than 0")
    return duration_s


def parse_rate(value: object) -> int:
    """Parse a rate in bytes per second. The "/s" in "100MB/s" is optional. Raises ValueError.

    "bit" and "bps" mean bits, "Bps" means bytes, and so does the "b" of "Mb/s".
    """
    text = re.sub(r"(?i)/s(ec)?$", "", value.strip()) if isinstance(value, str) else value
    bits_per_unit = 8
    if isinstance(text, str) and (unit := re.search(r"(?i:bits?|bps)$", text)):
        bits_per_unit = 8 if unit[0] == "Bps" else 1
        text = text[: unit.start()] + "B"
    try:
        rate_bytes_per_s = parse_size(text) * bits_per_unit // 8
    except ValueError as error:
        raise ValueError('bytes per second, such as "100MB/s"') from error
    if rate_bytes_per_s == 0:
        raise ValueError('bytes per second, such as "100MB/s", more than 0')
    return rate_bytes_per_s


def parse_count(value: object) -> int:
    """Parse an integer from 1 to ``COUNT_MAX``. Raises ValueError."""
    match = _match(r"[0-9]{1,9}", value)
    if match is None or not 1 <= int(match[0]) <= COUNT_MAX:
        raise ValueError(f"a whole number from 1 to {COUNT_MAX}")
    return int(match[0])


def parse_truth(value: object) -> bool:
    """Parse a boolean, such as true, "no" or 1. Raises ValueError."""
    if _match("true|yes|on|1", value):
        return True
    if _match("false|no|off|0", value):
        return False
    raise ValueError("true or false")


def _match(pattern: str, value: object) -> re.Match[str] | None:
    """Match the whole of a string or number, after converting it to lower case."""
    if not isinstance(value, (str, int, float)):
        return None
    return re.fullmatch(pattern, str(value).strip().lower())


class HostPort(Struct, frozen=True):
    """A network address. Port 0 binds a free port; if advertised, it means the bound port."""

    host: str
    port: int

    @classmethod
    def parse(cls, value: object) -> HostPort:
        """Parse ``host:port``, with an IPv6 address in brackets. Raises ValueError."""
        expected = "host:port, such as node1:7381 or [fd00::1]:7381"
        text = value.strip() if isinstance(value, str) else ""
        match = re.fullmatch(r"(?:\[([^\]]+)\]|([^\[\]:/@\s]+)):([0-9]{1,5})", text)
        if match is None or int(match[3]) > 65535:
            raise ValueError(expected)
        try:
            if match[1] is not None:
                ipaddress.IPv6Address(match[1])
            # the form sent to DNS
            elif not re.fullmatch(rb"[\w.-]{1,253}", match[2].encode("idna")):
                raise ValueError(expected)
        except ValueError as error:  # includes IDNA errors for empty or overlong labels
            raise ValueError(expected) from error
        return cls(match[1] or match[2], int(match[3]))

    @property
    def is_loopback(self) -> bool:
        """Whether this is a loopback address. ``localhost`` is the only host name that counts."""
        try:
            return ipaddress.ip_address(self.host).is_loopback
        except ValueError:  # a host name
            return self.host == "localhost"

    @property
    def is_unspecified(self) -> bool:
        """Whether this is a wildcard address, which can be bound but not connected to."""
        try:
            return ipaddress.ip_address(self.host).is_unspecified
        except ValueError:  # a host name
            return False

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


class DiskLimit(Struct, frozen=True):
    """An amount of disk space: ``size_bytes``, or if that is None, a percentage of the disk."""

    size_bytes: int | None
    per_cent: float = 0.0

    @classmethod
    def parse(cls, value: object) -> DiskLimit:
        """Parse "5%" or a size. Raises ValueError, also for a bare 50 that probably means "50%"."""
        # Refuse a bare number up to 100, and suggest the percentage: "50%" for both 50 and 0.5.
        number = _match(r"[0-9]+(?:\.[0-9]+)?", value)
        if number and 0 < (amount := Decimal(number[0])) <= 100:
            fraction = amount < 1 or (amount == 1 and "." in number[0])
            meant = cls(None, float(amount * 100 if fraction else amount))
            raise ValueError(f'"{meant}" of the disk, or a size with its unit')

        match = _match(r"([0-9]+(?:\.[0-9]+)?)\s*%", value)
        if match and float(match[1]) <= 100:
            return cls(None, float(match[1]))
        try:
            return cls(parse_size(value))
        except ValueError as error:
            raise ValueError(f'{SIZE_EXPECTED}, or "0%" to "100%" of the disk') from error

    def resolve_bytes(self, capacity_bytes: int) -> int:
        """Return the amount in bytes on a disk of this capacity, rounded down and capped at it."""
        if self.size_bytes is None:
            return int(capacity_bytes * Decimal(repr(self.per_cent)) / 100)
        return min(self.size_bytes, capacity_bytes)

    def __str__(self) -> str:
        if self.size_bytes is None:
            return f"{Decimal(repr(self.per_cent)).normalize():f}%"
        return format_size(self.size_bytes)
