"""Collects the raw values of settings from the defaults, the file, the environment and options."""

from __future__ import annotations

import os
import re
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Literal

from msgspec import Struct

from swarmcache.engine.config.keys import (
    SETTING_NAMES,
    SETTINGS,
    Key,
    find_setting,
    format_key,
    is_setting,
    show_value,
    toml_value,
    unknown_key,
)
from swarmcache.engine.config.schema import SECTIONS
from swarmcache.errors import ConfigError
from swarmcache.values.locations import (
    CONFIG_FILE_MAX_BYTES,
    default_cache_dir,
    default_socket_candidates,
    default_state_dir,
)
from swarmcache.values.text_files import to_utf8
from swarmcache.values.units import format_size

Origin = Literal["default", "file", "environment", "option"]

ENVIRONMENT_PREFIX = "SWARMCACHE_"
CURRENT_DIR = Path()  # resolved lazily, because a job's working directory may be deleted


# Settings with a command-line option, for error messages. ``load`` accepts any setting.
OPTION_NAMES: dict[Key, str] = {
    ("cluster", "tracker"): "--tracker",
    ("cluster", "secret_file"): "--secret-file",
    ("tracker", "listen"): "--listen",
    ("tracker", "state_dir"): "--state-dir",
    ("daemon", "listen"): "--listen",
    ("daemon", "advertise"): "--advertise",
    ("daemon", "socket"): "--socket",
    ("cache", "dir"): "--cache-dir",
}
# The time that tomllib takes for a dotted key is quadratic in its depth. No setting is 4 deep.
_DEEP_KEY = re.compile(
    r"""(?m)(?:^|[{,])[ \t\[]*+(?:(?:[\w-]++|"[^"\n]*+"|'[^'\n]*+')[ \t]*+\.[ \t]*+){200}"""
)
_LINE_END = re.compile(rb"\r\r?\n|\r")  # CRLF may have been converted twice
_ASSIGNMENT = re.compile(r"\s*((?:[\w-]+\.)*([\w-]+))\s*[=:](.*)")
_QUOTES = "\"'\u201c\u201d\u201e\u2018\u2019"  # including those of word processors


class Given(Struct, frozen=True):
    """A raw value. ``place`` names its origin in messages; relative paths start at ``base``."""

    value: object
    place: str
    base: Path
    origin: Origin = "option"


def from_defaults(uid: int) -> dict[Key, Given]:
    """The defaults that depend on the user. The schema has the others."""
    defaults = {
        ("daemon", "socket"): default_socket_candidates(uid)[0],
        ("cache", "dir"): default_cache_dir(uid),
        ("tracker", "state_dir"): default_state_dir(uid),
    }
    return {key: Given(value, "default", Path("/"), "default") for key, value in defaults.items()}


def from_file(file: Path, *, ignore_unknown: bool = False) -> dict[Key, Given]:
    """The values in a settings file. Raises ConfigError.

    ``ignore_unknown``: leave out the tables and keys that this release does not have.
    """
    tables = _read_tables(file)
    if ignore_unknown:
        known = {name: table for name, table in tables.items() if name in SECTIONS}
        values = [(key, value) for key, value in _flatten(known, str(file)) if is_setting(key)]
    else:
        values = list(_flatten(tables, str(file)))

    base = Path(os.path.abspath(file)).parent
    return {key: Given(value, str(file), base, "file") for key, value in values}


def _flatten(tables: Mapping[str, Any], place: str) -> Iterator[tuple[Key, object]]:
    """Yield each value of the file's tables with its key. Raises ConfigError."""
    for section, table in tables.items():
        if section not in SECTIONS:
            raise unknown_key((section,), place)
        if not isinstance(table, dict):
            raise ConfigError(
                f"{place}: {section} = {show_value(table)}: expected a table [{section}]"
            )
        for name, value in table.items():
            if section != "file_servers":
                yield (section, name), value
            elif isinstance(value, dict):
                yield from (((section, name, setting), each) for setting, each in value.items())
            else:
                raise ConfigError(
                    f"{place}: {format_key((section, name))} = {show_value(value)}: "
                    f"expected a table [{format_key((section, name))}]"
                )


def from_environment(environ: Mapping[str, str]) -> dict[Key, Given]:
    """Read settings from the environment, ignoring empty variables. Raises ConfigError."""
    found = {}
    for variable, text in sorted(environ.items()):
        if not variable.startswith(ENVIRONMENT_PREFIX) or not text:
            continue
        place = f"environment variable {variable}"
        if "__" not in variable:
            _refuse_single_underscore(variable, place)
            continue

        names = variable.removeprefix(ENVIRONMENT_PREFIX).split("__")
        lower = [name.lower() for name in names]
        if lower[0] == "file_servers":  # file server names keep their case
            lower[1:-1] = names[1:-1]
        key = _key(lower, place, "__")
        # The colon of "${NAME:-default}" separates nothing.
        value = re.split(r":(?!-[^{]*\})", text) if find_setting(key, place).is_list else text
        found[key] = Given(value, place, CURRENT_DIR, "environment")
    if socket := environ.get("SWARMCACHE_SOCKET"):
        place = "environment variable SWARMCACHE_SOCKET"
        found["daemon", "socket"] = Given(socket, place, CURRENT_DIR, "environment")
    return found


def without_settings(environ: Mapping[str, str]) -> dict[str, str]:
    """The environment without the variables of settings, which a server does not share."""
    return {name: text for name, text in environ.items() if not name.startswith(ENVIRONMENT_PREFIX)}


def ignored_variables(environ: Mapping[str, str]) -> list[str]:
    """The variables that only share the prefix, as environment modules and Kubernetes set them."""
    names = {name for name in environ if name.startswith(ENVIRONMENT_PREFIX) and "__" not in name}
    return sorted(names - {"SWARMCACHE_CONFIG", "SWARMCACHE_SOCKET"})


def _refuse_single_underscore(variable: str, place: str) -> None:
    """Raise ConfigError if the variable would be a setting with two underscores in place of one."""
    for section, settings in SETTINGS.items():
        table = f"{section}__default" if section == "file_servers" else section
        for name in settings:
            meant = f"{ENVIRONMENT_PREFIX}{table}__{name}".upper()
            if variable == meant.replace("__", "_"):
                raise ConfigError(f"{place}: there is no such setting; did you mean {meant}?")


def from_options(options: Mapping[str, object]) -> dict[Key, Given]:
    found = {}
    for dotted, value in options.items():
        if value is not None:
            key = _key(dotted.split("."), f"option {dotted}", ".")
            found[key] = Given(value, f"option {OPTION_NAMES.get(key, dotted)}", CURRENT_DIR)
    return found


def _key(names: list[str], place: str, separator: str) -> Key:
    """Build a key from its components. A file server's name may contain the separator."""
    if len(names) >= 3 and names[0] == "file_servers":
        server = separator.join(names[1:-1])
        return (names[0], "default" if server == "DEFAULT" else server, names[-1])
    if len(names) != 2:
        raise unknown_key(tuple(names), place)
    return tuple(names)


def _read_tables(file: Path) -> dict[str, Any]:
    """Read the settings file as TOML. Raises ConfigError, which explains the usual mistakes."""
    try:
        with open(file, "rb") as opened:
            data = opened.read(CONFIG_FILE_MAX_BYTES + 1)
    except OSError as error:
        raise ConfigError(f"{file}: cannot read the settings: {error.strerror}") from error
    if len(data) > CONFIG_FILE_MAX_BYTES:
        raise ConfigError(f"{file}: longer than {format_size(CONFIG_FILE_MAX_BYTES)}")
    data = _LINE_END.sub(b"\n", to_utf8(data))
    text = data.decode(errors="replace")
    try:
        if _DEEP_KEY.search(text):
            raise RecursionError
        tables = _parse(text, file)
        # Only comments may be in another encoding, such as Latin-1.
        valid = data.decode(errors="ignore")
        if valid != text and _parse(valid, file) != tables:
            raise ConfigError(f"{file}: a name or value is not UTF-8", remedy="save it as UTF-8")
    except RecursionError as error:
        raise ConfigError(f"{file}: lists or tables are nested too deeply") from error
    return tables


def _parse(text: str, file: Path) -> dict[str, Any]:
    try:
        return tomllib.loads(text)
    except ValueError as error:
        if "\xa0" in text:  # no-break spaces, in text that was copied from a web page
            return _parse(text.replace("\xa0", " "), file)
        raise ConfigError(f"{file}: expected TOML: {error}", remedy=_correction(text)) from error


def _correction(text: str) -> str:
    """Return the right spelling of the first invalid assignment, or "".

    Only known settings are quoted, because another line might hold a secret.
    """
    for number, line in enumerate(text.split("\n"), 1):
        match = _ASSIGNMENT.fullmatch(line)
        if match is None or match[2] not in SETTING_NAMES or _is_toml(line):
            continue
        value = re.split(r"\s#", match[3], maxsplit=1)[0].strip()
        if not value or (value.startswith("[") and "]" not in value):  # a list of several lines
            continue
        if value.lower() in ("true", "false"):
            value = value.lower()
        elif value.startswith("[") and value.endswith("]"):
            items = [each.strip().strip(_QUOTES) for each in value[1:-1].split(",")]
            value = toml_value([each for each in items if each])
        elif not _is_toml(f"key = {value}"):
            value = toml_value(value.strip(_QUOTES))
        return f"write {match[1]} = {value} in line {number}"
    return ""


def _is_toml(text: str) -> bool:
    try:
        tomllib.loads(text)
    except ValueError:
        return False
    return True
