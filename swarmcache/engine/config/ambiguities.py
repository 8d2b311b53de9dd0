"""Finds values that are valid but probably not what their author meant."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from swarmcache.engine.config.keys import Key, Setting, toml_value
from swarmcache.engine.config.parsers import BadEntry
from swarmcache.values.quantities import parse_size
from swarmcache.values.units import DiskLimit

# A bare number below these was probably meant in a larger unit.
BARE_MAX_AGE_MIN_S = 3600
BARE_RATE_MIN_BYTES_PER_S = 2000
BARE_DISK_LIMIT_MIN_BYTES = 1 << 20

_NUMBER = r"([0-9]+(?:\.[0-9]+)?)\s*"
_PATTERN = re.compile(r"[*?]|\{.*,.*\}|\[[0-9]+-[0-9]+\]")
_SEPARATOR = re.compile(r"[:,;\s]+(?=/)")


class Ambiguity(NamedTuple):
    """The warning about one value.

    ``reading`` completes "is read as", and ``remedy`` has the unambiguous spellings.
    """

    reading: str
    remedy: str


def ambiguous_quantity(key: Key, setting: Setting, value: object) -> Ambiguity | None:
    """Check a valid raw value for a missing or doubtful unit, as in "100Mb/s" or "3M"."""
    text = str(value).strip()
    bare_number = float(text) if re.fullmatch(_NUMBER, text) else 0
    if setting.unit == "bytes_per_s":
        if match := re.fullmatch(_NUMBER + r"([kmgtpKMGTP]i?)b(?:/s|/sec)?", text):
            amount = match[1] + match[2].capitalize()
            return Ambiguity(
                f"{parse_size(amount + 'B')} bytes per second",
                f'write "{amount}bit/s" for bits, or "{amount}B/s" for bytes',
            )
        if 0 < bare_number < BARE_RATE_MIN_BYTES_PER_S:
            return Ambiguity(f"{text} bytes per second", f'add a unit, such as "{text}MB/s"')
    elif setting.unit == "s":
        if match := re.fullmatch(_NUMBER + "M", text):
            return Ambiguity(
                _counted(match[1], "minute"),
                f'write "{_counted(match[1], "month")}" or "{match[1]}min"',
            )
        if key == ("cache", "max_age") and 0 < bare_number < BARE_MAX_AGE_MIN_S:
            return Ambiguity(
                _counted(text, "second"), f'write "{text}d" for days, or "{text}s" for seconds'
            )
    elif DiskLimit in setting.types and 0 < bare_number < BARE_DISK_LIMIT_MIN_BYTES:
        return Ambiguity(f"{text} bytes", f'add a unit, such as "{text}GiB"')
    return None


def ambiguous_paths(paths: tuple[Path, ...], *, in_environment: bool) -> Iterator[Ambiguity]:
    """Check the items of a list of paths for patterns, and for several paths written as one.

    Such a name is legal, so it is only ambiguous if it exists. Otherwise this raises BadEntry
    with a text that can follow "expected".
    """
    for index, path in enumerate(map(str, paths)):
        if pattern := _PATTERN.search(path):
            parent = os.path.dirname(path[: pattern.start()])
            expected = "each path written out, because patterns are not expanded"
            if path.removeprefix(parent).strip("/*") == "":
                expected = f"{toml_value(parent)}, because patterns are not expanded"
        elif len(parts := _SEPARATOR.split(path)) > 1:
            expected = toml_value(":".join(parts) if in_environment else parts)
            expected += " for several paths"
        else:
            continue
        if not os.path.lexists(path):
            raise BadEntry(expected, index)
        yield Ambiguity(f"the one directory {toml_value(path)}", f"write {expected}")


def _counted(number: str, unit: str) -> str:
    return f"{number} {unit}{'' if number == '1' else 's'}"
