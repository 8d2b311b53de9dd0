"""Lists the settings in force with their origins, and finds what a restart would change.

Values have the spelling of the settings file.
"""

from __future__ import annotations

import os
import re
import tomllib
from collections.abc import Iterator, Mapping
from itertools import groupby
from pathlib import Path
from typing import NamedTuple

from msgspec import Struct

from swarmcache.engine.config.keys import SETTINGS, Key, Setting, format_key, toml_value
from swarmcache.engine.config.loading import Loaded, load_with_origins
from swarmcache.engine.config.origins import Origin, from_file, without_settings
from swarmcache.engine.config.schema import SiteSettings
from swarmcache.engine.wire.status import RunningSettings
from swarmcache.errors import ConfigError
from swarmcache.values.units import format_duration, format_size

_ORIGIN_COLUMN = 44
_STREAMS_NOTE = "# In a settings file, the next line also ends the further requests to a bucket."
# The sections that a daemon does not use.
NOT_THE_DAEMONS = ("tracker", "cf", "run")
UNSET = "nothing"


class Entry(Struct, frozen=True):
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


class Difference(NamedTuple):
    """A setting whose value in the running daemon is not the one in the file.

    The values are in TOML. ``override``: the option or variable that hides the file's value.
    """

    name: str
    running: str
    in_file: str
    override: str = ""


def describe(loaded: Loaded, environ: Mapping[str, str]) -> RunningSettings:
    """The settings for the status document."""
    file = loaded.config.file
    raw = " ".join(str(each.value) for each in loaded.given.values() if each.origin == "file")
    variables = {"HOME", *re.findall(r"\$[{(]?(\w+)", raw)}
    return {
        "file": _valid_text(os.path.abspath(file)) if file else None,
        "values": _values(loaded),
        "overrides": {
            ".".join(key): given.place
            for key, given in loaded.given.items()
            if given.origin in ("option", "environment") and key[0] not in NOT_THE_DAEMONS
        },
        "variables": {name: _valid_text(environ.get(name, "")) for name in sorted(variables)},
    }


def site_values(site: SiteSettings) -> dict[str, str]:
    """The ``values`` of a section ``site`` that the daemon has read again."""
    return {
        f"site.{name}": toml_value(spelling(setting, getattr(site, setting.attribute)))
        for name, setting in SETTINGS["site"].items()
    }


def differences(
    running: RunningSettings, file: Path, environ: Mapping[str, str], uid: int
) -> Iterator[Difference]:
    """Compare a daemon of ``uid`` with one that starts from ``file`` with the same options and
    environment. Raises ConfigError."""
    values, overrides = running["values"], running["overrides"]
    try:
        options = {name: tomllib.loads(f"v = {values[name]}")["v"] for name in overrides}
    except ValueError as error:
        raise ConfigError("an option of the daemon is not UTF-8") from error
    environ = without_settings(environ) | running["variables"]
    wanted = _values(load_with_origins(options, environ, file, uid))
    written = {".".join(key): toml_value(given.value) for key, given in from_file(file).items()}

    for name in sorted(values.keys() | wanted.keys()):
        now, after_restart = values.get(name, UNSET), wanted.get(name, UNSET)
        if name in overrides:
            # The file may give a list of one path without the brackets.
            if written.get(name, now) not in (now, now.strip("[]")):
                yield Difference(name, now, written[name], overrides[name])
        # Another version has other settings, and a file server's table implies inherited ones.
        elif now != after_restart and (
            UNSET not in (now, after_restart) or name in written or _is_table(name, now)
        ):
            yield Difference(name, now, after_restart)


def _is_table(name: str, now: str) -> bool:
    """Whether the daemon has this setting from a file server's table."""
    return now != UNSET and name.startswith("file_servers.")


def _values(loaded: Loaded) -> dict[str, str]:
    """The daemon's settings in TOML, by dotted name."""
    return {
        ".".join(entry.key): toml_value(entry.value)
        for entry in entries(loaded)
        if entry.key[0] not in NOT_THE_DAEMONS
    }


def _valid_text(text: str) -> str:
    return os.fsencode(text).decode(errors="replace")
