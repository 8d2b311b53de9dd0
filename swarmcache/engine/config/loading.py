"""Parses and validates the raw values, and builds a ``Config``.

A site's file may be written for a later release than a user's client. So clients ignore its unknown
tables and keys, and leave it to the servers and ``doctor`` to reject a typo.

Invariant: a ``Config`` returned by ``load`` is complete and valid, and without a secret it has only
loopback addresses.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from msgspec import Struct

from swarmcache.engine.config.keys import (
    SETTINGS,
    Key,
    Setting,
    find_setting,
    format_key,
    show_value,
    toml_value,
)
from swarmcache.engine.config.origins import (
    Given,
    from_defaults,
    from_environment,
    from_file,
    from_options,
)
from swarmcache.engine.config.parsers import BadEntry, parse_address
from swarmcache.engine.config.schema import (
    MAX_AGE_DEFAULT_S,
    SECTIONS,
    Config,
    FileServerSettings,
    SiteSettings,
)
from swarmcache.errors import ConfigError
from swarmcache.values.locations import find_config_file
from swarmcache.values.path_expansion import expand_path
from swarmcache.values.quantities import parse_size
from swarmcache.values.units import DiskLimit

SOCKET_PATH_MAX_BYTES = 107  # sun_path has 108 bytes, one of them for the NUL: unix(7)
# A bare number below these was probably meant in a larger unit.
BARE_MAX_AGE_MIN_S = 3600
BARE_RATE_MIN_BYTES_PER_S = 2000
BARE_DISK_LIMIT_MIN_BYTES = 1 << 20

_NUMBER = r"([0-9]+(?:\.[0-9]+)?)\s*"
_PATTERN = re.compile(r"[*?]|\{.*,.*\}|\[[0-9]+-[0-9]+\]")
_SEPARATOR = re.compile(r"[:,;\s]+(?=/)")


class SettingWarning(Struct, frozen=True):
    """How an ambiguous value was read, where it was set, and how to write it clearly."""

    problem: str
    place: str
    remedy: str

    def __str__(self) -> str:
        return f"{self.place}: {self.problem}: {self.remedy}"


class Loaded(Struct, frozen=True):
    """The settings, the raw values that took effect, and the warnings about those."""

    config: Config
    given: Mapping[Key, Given]
    warnings: list[SettingWarning]


def load(
    options: Mapping[str, object],
    environ: Mapping[str, str],
    config_file: Path | None = None,
    uid: int | None = None,
) -> Config:
    """Load and validate the settings from all origins. Raises ConfigError.

    ``options`` has dotted keys ("cache.min_free"); values of None are ignored. ``config_file`` is
    the value of ``--config``, where ``/dev/null`` means no file. ``uid`` selects the per-user
    defaults and defaults to this process's user.
    """
    return load_with_origins(options, environ, config_file, uid).config


def load_with_origins(
    options: Mapping[str, object],
    environ: Mapping[str, str],
    config_file: Path | None = None,
    uid: int | None = None,
) -> Loaded:
    """Like ``load``, for callers that show warnings or origins."""
    return _load_all(_Reader(options, environ, config_file, uid))


def load_for_client(environ: Mapping[str, str], config_file: Path | None = None) -> Config:
    """Like ``load``, but ignore the unknown names in the file."""
    return _load_all(_Reader({}, environ, config_file, None, ignore_unknown=True)).config


def _load_all(reader: _Reader) -> Loaded:
    values = {key: reader.value(key) for key in reader.given}
    advertise, listen = ("daemon", "advertise"), values.get(("daemon", "listen"))
    if values.get(advertise) and listen:  # without a port, it has that of ``listen``
        values[advertise] = parse_address(reader.given[advertise].value, listen.port)

    servers = _file_servers(values)
    config = Config(
        **{name: _section(name, values) for name in SECTIONS if name != "file_servers"},
        file_servers={name: FileServerSettings(**table) for name, table in servers.items()},
        file=reader.file,
        streams_given=frozenset(name for name in servers if "streams_max" in servers[name]),
    )
    _check(config, reader.given)
    return Loaded(config, reader.given, reader.warnings)


def load_setting(
    key: Key,
    environ: Mapping[str, str],
    config_file: Path | None = None,
    *,
    ignore_unknown: bool = True,
) -> Any:
    """Return one setting for a client, or None if nothing sets it. Raises ConfigError.

    The other values are not parsed, because they may use variables that only a server has.
    """
    reader = _Reader({}, environ, config_file, None, ignore_unknown=ignore_unknown)
    given = reader.given.get(key)
    return reader.value(key) if given and given.origin != "default" else None


def load_max_age_s(environ: Mapping[str, str]) -> float | None:
    """Return ``cache.max_age`` alone, or its default. Raises ConfigError."""
    reader, key = _Reader({}, environ, None, None, ignore_unknown=True), ("cache", "max_age")
    max_age_s: float | None = reader.value(key) if key in reader.given else MAX_AGE_DEFAULT_S
    return max_age_s


def load_site(environ: Mapping[str, str], config_file: Path | None) -> SiteSettings:
    """Return the section ``site`` alone, for a daemon that is running. Raises ConfigError."""
    reader = _Reader({}, environ, config_file, None)
    values = {key: reader.value(key) for key in reader.given if key[0] == "site"}
    site: SiteSettings = _section("site", values)
    return site


class _Reader:
    """Collects the raw values and checks their names. Raises ConfigError."""

    def __init__(
        self,
        options: Mapping[str, object],
        environ: Mapping[str, str],
        config_file: Path | None,
        uid: int | None,
        *,
        ignore_unknown: bool = False,
    ) -> None:
        self._environ = environ
        self._uid = os.getuid() if uid is None else uid
        # A home directory that cannot be searched (root squash, stale mount) has no settings.
        name = config_file or find_config_file(environ, self._uid, os.path.exists)
        self.file = Path(name) if name else None
        self.given = {
            **from_defaults(self._uid),
            **(from_file(self.file, ignore_unknown=ignore_unknown) if self.file else {}),
            **from_environment(environ),
            **from_options(options),
        }
        self._settings = {key: find_setting(key, it.place) for key, it in self.given.items()}
        self.warnings: list[SettingWarning] = []

    def value(self, key: Key) -> Any:
        """Parse one setting, and add to ``warnings``. Raises ConfigError."""
        setting, given = self._settings[key], self.given[key]
        shown = f"{format_key(key)} = {show_value(given.value)}"
        try:
            if key == ("file_servers", "default", "paths"):
                raise ValueError(
                    "no paths: the default applies to every path that no other entry matches"
                )
            has_paths = setting.is_list or Path in setting.types
            value = setting.parse(self._expanded(given.value) if has_paths else given.value)
            if setting.is_list:
                value = tuple(_absolute(each, given) for each in value)
                found = list(_ambiguous_paths(value, in_environment=given.origin == "environment"))
            elif isinstance(value, Path):
                value, found = _absolute(value, given), []
            else:
                found = list(filter(None, [_ambiguous_quantity(key, setting, given.value)]))
        except ValueError as error:
            if isinstance(error, BadEntry) and isinstance(given.value, (list, tuple)):
                entry = show_value(given.value[error.index])
                shown = f"{format_key(key)}, entry {error.index + 1} = {entry}"
            raise ConfigError(f"{given.place}: {shown}: expected {error}") from error

        for reading, remedy in found:
            problem = f"{shown} is read as {reading}"
            self.warnings.append(SettingWarning(problem, given.place, remedy))
        return value

    def _expanded(self, value: object) -> object:
        """Expand ``~`` and variables in a raw path, or in a list of them."""
        if not isinstance(value, (list, tuple)):
            return self._expanded_path(value)

        paths = []
        for index, each in enumerate(value):
            try:
                paths.append(self._expanded_path(each))
            except ValueError as error:
                raise BadEntry(str(error), index) from error
        return paths

    def _expanded_path(self, value: object) -> object:
        if isinstance(value, Path):  # from a program, or from a shell that has expanded variables
            value = str(value).replace("$", "$$")
        return expand_path(value, self._environ, self._uid) if isinstance(value, str) else value


def _absolute(path: Path, given: Given) -> Path:
    """Make a path absolute, relative to its origin."""
    return Path(os.path.abspath(given.base / path))


def _section(name: str, values: Mapping[Key, object]) -> Any:
    """Build the settings of one table from the parsed values."""
    keys = {setting.attribute: (name, each) for each, setting in SETTINGS[name].items()}
    return SECTIONS[name](**{field: values[key] for field, key in keys.items() if key in values})


def _file_servers(values: Mapping[Key, object]) -> dict[str, dict[str, Any]]:
    """The values that are set for each file server, or else for "default"."""
    tables: dict[str, dict[str, Any]] = {"default": {}}
    for key, value in values.items():
        if key[0] == "file_servers":
            tables.setdefault(key[1], {})[key[2]] = value
    return {name: tables["default"] | given for name, given in tables.items()}


def _check(config: Config, given: Mapping[Key, Given]) -> None:
    """Check the constraints between settings. Raises ConfigError."""

    def refuse(key: Key, value: object, expected: str) -> ConfigError:
        place = given[key].place if key in given else "default"
        return ConfigError(f"{place}: {format_key(key)} = {show_value(value)}: expected {expected}")

    addresses = {
        ("cluster", "tracker"): config.cluster.tracker,
        ("tracker", "listen"): config.tracker.listen,
        ("tracker", "metrics"): config.tracker.metrics,
        ("daemon", "listen"): config.daemon.listen,
        ("daemon", "advertise"): config.daemon.advertise,
        ("daemon", "metrics"): config.daemon.metrics,
    }
    for key, address in addresses.items():
        if config.cluster.secret_file is None and address and not address.is_loopback:
            raise refuse(key, address, "a loopback address, since cluster.secret_file is not set")
    if config.cluster.tracker.port == 0:
        raise refuse(("cluster", "tracker"), config.cluster.tracker, "the port of the tracker")
    for name in ("listen", "advertise"):
        address = addresses["daemon", name]
        if address and address.port == 65535:
            raise refuse(
                ("daemon", name),
                address,
                "a port up to 65534, because the next one is the data port",
            )

    if len(os.fsencode(config.daemon.socket)) > SOCKET_PATH_MAX_BYTES:
        raise refuse(
            ("daemon", "socket"),
            config.daemon.socket,
            f"a path of at most {SOCKET_PATH_MAX_BYTES} bytes (a limit of UNIX sockets)",
        )

    owners: dict[Path, str] = {}
    for name, settings in config.file_servers.items():
        for prefix in settings.paths:
            if owners.setdefault(prefix, name) != name:
                raise refuse(
                    ("file_servers", name, "paths"),
                    prefix,
                    f"a path that file server {owners[prefix]} does not have already",
                )


class _Ambiguity(NamedTuple):
    """The warning about a value that is valid, but probably not what its author meant.

    ``reading`` completes "is read as", and ``remedy`` has the unambiguous spellings.
    """

    reading: str
    remedy: str


def _ambiguous_quantity(key: Key, setting: Setting, value: object) -> _Ambiguity | None:
    """Check a valid raw value for a missing or doubtful unit, as in "100Mb/s" or "3M"."""
    text = str(value).strip()
    bare_number = float(text) if re.fullmatch(_NUMBER, text) else 0
    if setting.unit == "bytes_per_s":
        if match := re.fullmatch(_NUMBER + r"([kmgtpKMGTP]i?)b(?:/s|/sec)?", text):
            amount = match[1] + match[2].capitalize()
            return _Ambiguity(
                f"{parse_size(amount + 'B')} bytes per second",
                f'write "{amount}bit/s" for bits, or "{amount}B/s" for bytes',
            )
        if 0 < bare_number < BARE_RATE_MIN_BYTES_PER_S:
            return _Ambiguity(f"{text} bytes per second", f'add a unit, such as "{text}MB/s"')
    elif setting.unit == "s":
        if match := re.fullmatch(_NUMBER + "M", text):
            return _Ambiguity(
                _counted(match[1], "minute"),
                f'write "{_counted(match[1], "month")}" or "{match[1]}min"',
            )
        if key == ("cache", "max_age") and 0 < bare_number < BARE_MAX_AGE_MIN_S:
            return _Ambiguity(
                _counted(text, "second"), f'write "{text}d" for days, or "{text}s" for seconds'
            )
    elif DiskLimit in setting.types and 0 < bare_number < BARE_DISK_LIMIT_MIN_BYTES:
        return _Ambiguity(f"{text} bytes", f'add a unit, such as "{text}GiB"')
    return None


def _ambiguous_paths(paths: tuple[Path, ...], *, in_environment: bool) -> Iterator[_Ambiguity]:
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
        yield _Ambiguity(f"the one directory {toml_value(path)}", f"write {expected}")


def _counted(number: str, unit: str) -> str:
    return f"{number} {unit}{'' if number == '1' else 's'}"
