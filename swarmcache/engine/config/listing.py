"""Lists the settings in force with their origins, in the spelling of the settings file."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path

from swarmcache.engine.config.keys import SETTINGS, Key, Setting, format_key, toml_value
from swarmcache.engine.config.loading import Loaded
from swarmcache.engine.config.origins import Origin
from swarmcache.values.units import format_duration, format_size

_ORIGIN_COLUMN = 44
_STREAMS_NOTE = "# In a settings file, the next line also ends the further requests to a bucket."


@dataclass(frozen=True, slots=True)
class Entry:
    """One setting. ``place`` is the file, variable or option that set it, or "default".

    ``per_user`` marks a default that depends on the user.
    """

    key: Key
    value: object
    origin: Origin
    place: str
    per_user: bool


def entries(loaded: Loaded) -> Iterator[Entry]:
    """Yield all settings. Loading them gives a ``Config`` with the same values."""
    for section, settings in SETTINGS.items():
        found = getattr(loaded.config, section)
        has_named_tables = section == "file_servers"
        tables = (
            {(section, name): found[name] for name in found}
            if has_named_tables
            else {(section,): found}
        )
        for prefix, table in tables.items():
            for name, setting in settings.items():
                value = getattr(table, setting.attribute)
                if (
                    has_named_tables and value == ()
                ):  # a file server's ``paths`` cannot be set to empty
                    continue
                key, spelled = (*prefix, name), spelling(setting, value)
                # A file server inherits from "default".
                given = loaded.given.get(key) or loaded.given.get((section, "default", name))
                if given is None:
                    yield Entry(key, spelled, "default", "default", per_user=False)
                else:
                    yield Entry(key, spelled, given.origin, given.place, given.origin == "default")


def toml_lines(loaded: Loaded) -> Iterator[str]:
    """Yield a settings file with the origin of each value in a comment.

    Defaults that depend on the user are commented out, so that the file suits any user.
    """
    file = loaded.config.file
    yield f"# Settings file: {toml_value(file) if file else 'none'}"
    for table, members in groupby(entries(loaded), key=lambda entry: entry.key[:-1]):
        yield ""
        yield f"[{format_key(table)}]"
        for entry in members:
            line = f"{entry.key[-1]} = {toml_value(entry.value)}"
            origin = "file" if entry.origin == "file" else toml_value(entry.place)[1:-1]
            if entry.per_user:
                line, origin = f"# {line}", "default for this user"
            elif entry.key[-1] == "streams_max" and entry.origin == "default":
                yield _STREAMS_NOTE
            yield f"{line:{_ORIGIN_COLUMN - 2}}  # {origin}"


def spelling(setting: Setting, value: object) -> object:
    """The TOML value that the setting's parser turns into ``value``."""
    if value is None:
        return next(word for word in ("none", "off", "auto") if _unsets(setting, word))
    if isinstance(value, tuple):
        return [spelling(setting, each) for each in value]
    if isinstance(value, Path):
        return str(value).replace("$", "$$")
    if not isinstance(value, (int, float)):
        return str(value)
    if setting.unit == "s":
        return re.sub("m$", "min", format_duration(value))  # not to be taken for months
    if setting.unit:
        return _size(int(value)) + ("/s" if setting.unit == "bytes_per_s" else "")
    return value


def _size(size_bytes: int) -> str:
    """The shortest exact spelling, in binary or decimal units."""
    decimal = [
        f"{size_bytes // 1000**power}{letter}B"
        for power, letter in enumerate("kMGTP", 1)
        if size_bytes % 1000**power == 0
    ]
    return min(format_size(size_bytes), *decimal, f"{size_bytes}B", key=len)


def _unsets(setting: Setting, word: str) -> bool:
    """Whether the setting's parser turns this word into None."""
    try:
        return setting.parse(word) is None
    except ValueError:
        return False
