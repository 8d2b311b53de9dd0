"""The names of settings, and how files and messages spell names and values."""

from __future__ import annotations

import difflib
import re
from collections.abc import Callable
from pathlib import Path
from types import UnionType
from typing import Any, get_args

import msgspec
import tomli_w
from msgspec import Struct

from swarmcache.engine.config.schema import SECTIONS
from swarmcache.errors import ConfigError
from swarmcache.values.units import HostPort

SHOWN_MAX_CHARACTERS = 300  # of a value in a message

# (section, setting), or ("file_servers", file server, setting)
Key = tuple[str, ...]


class Setting(Struct, frozen=True):
    """A field of the schema: its attribute, the alternatives of its type, and its parser."""

    attribute: str
    types: tuple[object, ...]
    parse: Callable[[object], Any]

    @classmethod
    def of(cls, field: msgspec.structs.FieldInfo) -> Setting:
        kind, parse = get_args(field.type)
        return cls(field.name, get_args(kind) if isinstance(kind, UnionType) else (kind,), parse)

    @property
    def unit(self) -> str:
        """The unit suffix of the attribute, or ""."""
        units = ("bytes_per_s", "bytes", "s")
        return next((unit for unit in units if self.attribute.endswith(f"_{unit}")), "")

    @property
    def is_list(self) -> bool:
        """Whether the value is a list of paths."""
        return tuple[Path, ...] in self.types


# By section and name.
SETTINGS = {
    section: {field.encode_name: Setting.of(field) for field in msgspec.structs.fields(table)}
    for section, table in SECTIONS.items()
}
SETTING_NAMES = {name for settings in SETTINGS.values() for name in settings}


def is_setting(key: Key) -> bool:
    """Whether this release has a setting with that key."""
    length = 3 if key[0] == "file_servers" else 2
    return len(key) == length and key[-1] in SETTINGS.get(key[0], {})


def find_setting(key: Key, place: str) -> Setting:
    """Look up a setting. Raises ConfigError, which names the ``place`` where the key was given."""
    if not is_setting(key):
        raise unknown_key(key, place)
    return SETTINGS[key[0]][key[-1]]


def unknown_key(key: Key, place: str) -> ConfigError:
    """Build the error for an unknown key, suggesting the closest valid one."""
    known = {section: _keys(section, key) for section in SECTIONS}
    candidates = [each for keys in known.values() for each in keys]
    # The right name outside its table, or in another one.
    near = [each for each in candidates if each.endswith(f".{key[-1]}")]
    if len(near) != 1:
        near = difflib.get_close_matches(
            format_key(key).lower(), known if len(key) == 1 else candidates, n=1
        )
    if near:
        hint = f"did you mean {near[0]}?"
    else:
        hint = f"expected one of {', '.join(known.get(key[0], known))}"
    return ConfigError(f"{place}: {format_key(key)}: there is no such setting; {hint}")


def _keys(section: str, like: Key) -> list[str]:
    """Return a section's dotted keys. For file servers, use the server named in ``like``."""
    server = (like[1] if len(like) == 3 else "default",) if section == "file_servers" else ()
    return [format_key((section, *server, name)) for name in SETTINGS[section]]


def format_key(key: Key) -> str:
    """Format a dotted TOML key, quoting components where necessary."""
    return ".".join(n if re.fullmatch(r"[\w-]+", n, re.ASCII) else toml_value(n) for n in key)


def toml_value(value: object) -> str:
    """Format a boolean, a number, a list or anything else as TOML, on one line."""
    if isinstance(value, list):
        return f"[{', '.join(map(toml_value, value))}]"
    scalar = value if isinstance(value, (int, float)) else str(value)
    text = tomli_w.dumps({"key": scalar}).removeprefix("key = ").removesuffix("\n")
    return text.encode(errors="backslashreplace").decode()  # a path need not be UTF-8


def show_value(value: object) -> str:
    """Format a raw value for a message, on one line of limited length."""
    try:
        text = toml_value(value) if isinstance(value, (str, Path, HostPort)) else str(value)
    except (RecursionError, ValueError):  # too deep, or too many digits
        return "..."
    return text if len(text) <= SHOWN_MAX_CHARACTERS else f"{text[:SHOWN_MAX_CHARACTERS]}..."
