"""Parsers for sizes and durations, and sizes for messages; see ``base/units.py`` for conventions.

A cache hit with ``--max-stale`` imports this module, so it does without ``re`` and ``decimal``.
Numbers are exact integers in units of ``1 / SCALE``, and are rounded once at the end.
"""

from __future__ import annotations

DURATION_MAX_S = 3650 * 86400.0
SIZE_MAX_BYTES = (1 << 63) - 1  # off_t
DIGITS_MAX = 400  # enough to write out any float exactly as ``repr`` rounds it
SCALE: int = 10**DIGITS_MAX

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
    size_bytes = terms[0][0] * SIZE_UNITS[terms[0][1]] // SCALE
    if size_bytes > SIZE_MAX_BYTES:
        raise ValueError(f"{SIZE_EXPECTED}, less than 8EiB")
    return size_bytes


def parse_duration(value: object) -> float:
    """Parse a duration in seconds. A bare number means seconds. Raises ValueError."""
    terms = _terms(_clock_time(value) if isinstance(value, str) else value)
    if len(terms) == 1 and not terms[0][1]:
        terms = [(terms[0][0], "s")]
    if not terms or any(unit not in DURATION_UNITS_MS for _, unit in terms):
        raise ValueError(DURATION_EXPECTED)
    total = sum(number * DURATION_UNITS_MS[unit] for number, unit in terms)
    if total > int(DURATION_MAX_S) * 1000 * SCALE:
        raise ValueError(f"{DURATION_EXPECTED}, at most {DURATION_MAX_S / 86400:.0f}d")
    return total / (1000 * SCALE)


def rounded_size(size_bytes: int) -> str:
    """Format a size for messages: "1.5 GiB"."""
    for letter, power in zip("PTGMK", range(5, 0, -1), strict=True):
        if size_bytes >= 1024**power:
            return f"{size_bytes / 1024**power:.1f} {letter}iB"
    return f"{size_bytes} B"


def _clock_time(text: str) -> str:
    """Add units to Slurm's "1:30:00" and "2-12:00:00". "1:30" is ambiguous and stays invalid."""
    days, dash, time = text.strip().rpartition("-")
    fields = [days if dash else "0", *time.split(":")]
    if len(fields) != 4 or not all(map(str.isdigit, fields)):
        return text
    return "{}d {}h {}m {}s".format(*fields)


def _terms(value: object) -> list[tuple[int, str]]:
    """Split "1h 30m" into scaled numbers and their units. Empty if the value is malformed."""
    text = str(value).strip().lower() if isinstance(value, (str, int, float)) else ""
    terms = []
    position = 0
    while position < len(text):
        number, position = _token_at(text, position, "0123456789.")
        unit, position = _token_at(text, position, "abcdefghijklmnopqrstuvwxyz")
        whole, point, fraction = number.partition(".")
        if not whole or (point and not fraction.isdigit()) or len(number) > DIGITS_MAX:
            return []
        terms.append((int(whole + fraction.ljust(DIGITS_MAX, "0")), unit))
    return terms


def _token_at(text: str, start: int, characters: str) -> tuple[str, int]:
    """The run of these characters at ``start``, and the position after the whitespace behind it.

    Returning the rest of the text instead would copy it for each token, in quadratic time.
    """
    end = start
    while end < len(text) and text[end] in characters:
        end += 1

    following = end
    while following < len(text) and text[following].isspace():
        following += 1
    return text[start:end], following
