"""Reads the settings file as TOML, and explains the usual mistakes in it."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path
from typing import Any

from swarmcache.engine.config.keys import SETTING_NAMES, toml_value
from swarmcache.errors import ConfigError
from swarmcache.values.locations import CONFIG_FILE_MAX_BYTES
from swarmcache.values.text_files import to_utf8
from swarmcache.values.units import format_size

# The time that tomllib takes for a dotted key is quadratic in its depth. No setting is 4 deep.
_DEEP_KEY = re.compile(
    r"""(?m)(?:^|[{,])[ \t\[]*+(?:(?:[\w-]++|"[^"\n]*+"|'[^'\n]*+')[ \t]*+\.[ \t]*+){200}"""
)
_LINE_END = re.compile(rb"\r\r?\n|\r")  # CRLF may have been converted twice
_ASSIGNMENT = re.compile(r"\s*((?:[\w-]+\.)*([\w-]+))\s*[=:](.*)")
_QUOTES = "\"'\u201c\u201d\u201e\u2018\u2019"  # including those of word processors


def read_tables(file: Path) -> dict[str, Any]:
    """Read and parse the settings file. Raises ConfigError."""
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
