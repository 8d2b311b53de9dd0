"""Parsers for sizes and durations, and sizes for messages; see ``units.py`` for conventions.

Numbers are exact fractions, and are rounded once at the end.
"""

from __future__ import annotations

import re
from fractions import Fraction

DURATION_MAX_S = 3650 * 86400.0
SIZE_MAX_BYTES = (1 << 63) - 1  # off_t
# A number and its unit. 400 digits write out any float.
_TERM = re.compile(r"([0-9]{1,400}+(?:\.[0-9]{1,400}+)?+)(?![0-9])\s*+([a-z]*+)\s*+")
_TERMS = re.compile(f"(?:{_TERM.pattern})*+")
# Slurm's "1:30:00" and "2-12:00:00". "1:30" is ambiguous and stays invalid.
_CLOCK_TIME = re.compile(r"(?:([0-9]+)-)?([0-9]+):([0-9]+):([0-9]+)")

# A single letter is a power of 1024, as in Slurm's --mem and in coreutils.
SIZE_UNITS: dict[str, int] = {
    "": 1,
    **dict.fromkeys(("b", "byte", "bytes"), 1),
    **{f"{letter}b": 1000**power for power, letter in enumerate("kmgtp", 1)},
    **{f"{letter}ib": 1024**power for power, letter in enumerate("kmgtp", 1)},
    **{f"{letter}i": 1024**power for power, letter in enumerate("kmgtp", 1)},
    **{letter: 1024**power for power, letter in enumerate("kmgtp", 1)},
}
DURATION_UNITS_MS = {
    unit: unit_ms
    for units, unit_ms in (
        ("ms msec millisecond milliseconds", 1),
        ("s sec secs second seconds", 1000),
        ("m min mins minute minutes", 60_000),
        ("h hr hrs hour hours", 3_600_000),
        ("d day days", 86_400_000),
        ("w week weeks", 7 * 86_400_000),
        ("month months", 30 * 86_400_000),
        ("y year years", 365 * 86_400_000),
    )
    for unit in units.split()
}
SIZE_EXPECTED = 'a size such as 500000, "500MB" or "5GiB"'
DURATION_EXPECTED = 'a duration such as 30, "250ms", "30s", "1h" or "1h30m"'


def parse_size(value: object) -> int:
    """Parse a size in bytes, rounding down: "1.5KiB" is 1536. Raises ValueError."""
    terms = _terms(value)
    if len(terms) != 1 or terms[0][1] not in SIZE_UNITS:
        raise ValueError(SIZE_EXPECTED)
    size_bytes = int(terms[0][0] * SIZE_UNITS[terms[0][1]])
    if size_bytes > SIZE_MAX_BYTES:
        raise ValueError(f"{SIZE_EXPECTED}, less than 8EiB")
    return size_bytes


def parse_duration(value: object) -> float:
    """Parse a duration in seconds. A bare number means seconds. Raises ValueError."""
    if isinstance(value, str) and (clock := _CLOCK_TIME.fullmatch(value.strip())):
        value = "{}d {}h {}m {}s".format(*clock.groups("0"))
    terms = _terms(value)
    if len(terms) == 1 and not terms[0][1]:
        terms = [(terms[0][0], "s")]
    if not terms or any(unit not in DURATION_UNITS_MS for _, unit in terms):
        raise ValueError(DURATION_EXPECTED)
    total_ms = sum(number * DURATION_UNITS_MS[unit] for number, unit in terms)
    if total_ms > DURATION_MAX_S * 1000:
        raise ValueError(f"{DURATION_EXPECTED}, at most {DURATION_MAX_S / 86400:.0f}d")
    return float(total_ms / 1000)


def rounded_size(size_bytes: int) -> str:
    """Format a size for messages: "1.5 GiB"."""
    for letter, power in zip("PTGMK", range(5, 0, -1), strict=True):
        if size_bytes >= 1024**power:
            return f"{size_bytes / 1024**power:.1f} {letter}iB"
    return f"{size_bytes} B"


def _terms(value: object) -> list[tuple[Fraction, str]]:
    """Split "1h 30m" into numbers and their units. Empty if the value is malformed."""
    text = str(value).strip().lower() if isinstance(value, (str, int, float)) else ""
    if not _TERMS.fullmatch(text):
        return []
    return [(Fraction(number), unit) for number, unit in _TERM.findall(text)]
