"""Describes a running daemon's settings, and finds what a restart would change."""

from __future__ import annotations

import os
import re
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from swarmcache.engine.config.keys import SETTINGS, toml_value
from swarmcache.engine.config.listing import entries, spelling
from swarmcache.engine.config.loading import Loaded, load_with_origins
from swarmcache.engine.config.origins import from_file, without_settings
from swarmcache.engine.config.schema import SiteSettings
from swarmcache.engine.wire.status import RunningSettings
from swarmcache.errors import ConfigError

# The sections that a daemon does not use.
NOT_THE_DAEMONS = ("tracker", "cf", "run")
UNSET = "nothing"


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
