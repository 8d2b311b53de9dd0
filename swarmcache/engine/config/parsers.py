"""The parsers of single settings.

As in ``units``, each raises ValueError with a text that can follow the word "expected".
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar, get_args

from swarmcache.chunks import CHUNK_SIZE_MAX_BYTES, CHUNK_SIZE_MIN_BYTES, CHUNK_SIZE_STEP_BYTES
from swarmcache.engine.wire.status import SITE_PATHS_MAX, Encryption
from swarmcache.values.quantities import parse_duration, parse_size
from swarmcache.values.units import HostPort, format_size, parse_rate

TRACKER_PORT, DAEMON_PORT = 7380, 7381
LABEL_MAX_BYTES = 255
RACK_MAX_BYTES = 64
PATH_MAX_BYTES = 4096  # the limit of Linux, with the NUL
GOSSIP_RATE_MIN_BYTES_PER_S = 2000  # enough for a probe per second and the replies


# The words that unset a setting.
NEVER = ("none", "never", "off")
UNLIMITED = ("none", "unlimited", "off")
# Without a port, these are more likely meant as keywords.
_NOT_HOSTS = (*NEVER, "all", "any", "auto", "default", "false", "true")

Value = TypeVar("Value")


class BadEntry(ValueError):
    """The refusal of a list because of its entry at ``index``."""

    def __init__(self, expected: str, index: int) -> None:
        super().__init__(expected)
        self.index = index


def parse_chunk_size(value: object) -> int:
    """Parse a chunk size in bytes. Raises ValueError."""
    limits = f"{format_size(CHUNK_SIZE_MIN_BYTES)} to {format_size(CHUNK_SIZE_MAX_BYTES)}"
    expected = f'"auto" or a multiple of {format_size(CHUNK_SIZE_STEP_BYTES)} from {limits}'
    try:
        size_bytes = parse_size(value)
    except ValueError as error:
        raise ValueError(expected) from error
    in_range = CHUNK_SIZE_MIN_BYTES <= size_bytes <= CHUNK_SIZE_MAX_BYTES
    if not in_range or size_bytes % CHUNK_SIZE_STEP_BYTES:
        raise ValueError(expected)
    return size_bytes


def parse_buffers(value: object) -> int:
    """Parse the budget of receive buffers in bytes. Raises ValueError."""
    expected = f"a size of at least {format_size(CHUNK_SIZE_MAX_BYTES)}, the largest chunk"
    try:
        size_bytes = parse_size(value)
    except ValueError as error:
        raise ValueError(expected) from error
    if size_bytes < CHUNK_SIZE_MAX_BYTES:
        raise ValueError(expected)
    return size_bytes


def parse_max_age(value: object) -> float | None:
    """Parse a duration in seconds; "never" and 0 give None. Raises ValueError."""
    try:
        return None if _is_one_of(value, NEVER) else parse_duration(value) or None
    except ValueError as error:
        raise ValueError(f'{error}, or "none"') from error


def parse_label(value: object) -> str:
    """Parse a cluster name. Raises ValueError."""
    if not (name := _name(value, LABEL_MAX_BYTES)):
        raise ValueError(f"a name of at most {LABEL_MAX_BYTES} bytes, in quotes")
    return name


def parse_encryption(value: object) -> Encryption:
    """Parse "off", "prefer" or "require". Raises ValueError."""
    modes: tuple[Encryption, ...] = get_args(Encryption)
    for mode in modes:
        if _is_one_of(value, (mode,)):
            return mode
    raise ValueError('"off", "prefer" or "require"')


def parse_rack(value: object) -> str:
    """Parse a rack label. Raises ValueError."""
    if (name := _name(value, RACK_MAX_BYTES)) is None:
        raise ValueError(f"a label of at most {RACK_MAX_BYTES} bytes, in quotes")
    return name


def _name(value: object, max_bytes: int) -> str | None:
    """A string or an integer as text; None for another type or more than ``max_bytes``.

    A float is refused, because 1.10 would become "1.1".
    """
    text = str(value) if type(value) is int else value
    return text if isinstance(text, str) and len(text.encode()) <= max_bytes else None


def parse_address(value: object, default_port: int | None = None) -> HostPort:
    """Parse ``host:port``, also as a URL or, given a default, without port. Raises ValueError."""
    if not isinstance(value, str):
        return HostPort.parse(value)
    text = re.sub(r"(?i)^(?:http|tcp|ws)://([^/]*)/?$", r"\1", value.strip())
    has_port = ":" in text.rpartition("]")[2]
    is_host = not (text.isdigit() or _is_one_of(text, _NOT_HOSTS))
    if default_port is not None and is_host and not has_port:
        text += f":{default_port}"
    return HostPort.parse(text)


def parse_tracker_address(value: object) -> HostPort:
    """Parse an address whose port defaults to the tracker's. Raises ValueError."""
    return parse_address(value, TRACKER_PORT)


def parse_daemon_address(value: object) -> HostPort:
    """Parse an address whose port defaults to the daemon's. Raises ValueError."""
    return parse_address(value, DAEMON_PORT)


def parse_gossip_rate(value: object) -> float:
    """Parse the gossip rate limit in bytes per second. Raises ValueError."""
    try:
        rate_bytes_per_s = parse_rate(value)
    except ValueError as error:
        raise ValueError(f'{error}, or "off"') from error
    if rate_bytes_per_s < GOSSIP_RATE_MIN_BYTES_PER_S:
        raise ValueError(f'{GOSSIP_RATE_MIN_BYTES_PER_S} bytes per second or more, or "off"')
    return rate_bytes_per_s


def parse_path(value: object) -> Path:
    """Parse a path, which may be relative. Raises ValueError."""
    if not isinstance(value, (str, Path)) or not str(value) or "\0" in str(value):
        raise ValueError("a path")
    return Path(value)


def parse_job_path(value: object) -> str:
    """Parse a path whose variables stay, since only a job has them. Raises ValueError."""
    parse_path(value)
    if not str(value).startswith(("/", "$", "~")):
        raise ValueError("an absolute path")
    return str(value)


def parse_interface(value: object) -> str:
    """Parse the name of a network interface. Raises ValueError."""
    if not (isinstance(value, str) and re.fullmatch(r"[\w.-]{1,15}", value, re.ASCII)):
        raise ValueError('the name of one network interface, such as "ib0"')
    return value


def parse_paths(value: object) -> tuple[Path, ...]:
    """Parse a path or a list of distinct paths. Raises ValueError."""
    values = list(value) if isinstance(value, (list, tuple)) else [value]
    if not values:
        raise ValueError("a path or a list of different paths")

    paths: dict[Path, int] = {}  # with the index of each
    for index, each in enumerate(values):
        try:
            path = parse_path(each)
        except ValueError as error:
            raise BadEntry("a path or a list of paths", index) from error
        if path in paths:
            raise BadEntry(f"different paths, but entry {paths[path] + 1} is the same", index)
        paths[path] = index
    return tuple(paths)


def parse_prefixes(value: object) -> tuple[Path, ...]:
    """Parse path prefixes, which must be absolute and free of ``..``. Raises ValueError."""
    prefixes = parse_paths(value)
    for index, prefix in enumerate(prefixes):
        if not prefix.is_absolute() or ".." in prefix.parts:
            raise BadEntry('absolute paths without "..", such as ["/work"]', index)
    return prefixes


def parse_prefixes_or_empty(value: object) -> tuple[Path, ...]:
    return () if value in ([], ()) else parse_prefixes(value)


def parse_site_paths(value: object) -> tuple[Path, ...]:
    """Parse the site list. Raises ValueError."""
    paths = parse_prefixes_or_empty(value)
    if len(paths) > SITE_PATHS_MAX:
        raise ValueError(f"at most {SITE_PATHS_MAX} paths")
    for index, path in enumerate(paths):
        if len(os.fsencode(path)) >= PATH_MAX_BYTES:
            raise BadEntry(f"paths of less than {PATH_MAX_BYTES} bytes", index)
    return paths


def or_none(parse: Callable[[object], Value], *words: str) -> Callable[[object], Value | None]:
    """Wrap a parser so that each of the ``words`` gives None."""
    return lambda value: None if _is_one_of(value, words) else parse(value)


def _is_one_of(value: object, words: tuple[str, ...]) -> bool:
    """Whether the value is one of the words, in any case. TOML's false counts as "off"."""
    text = "off" if value is False else value
    return isinstance(text, str) and text.strip().lower() in words
