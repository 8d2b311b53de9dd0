"""Parser for ``~/.cmclient``, the configuration file of CacheManager's client.

    # a comment
    MASTER_HOST = "cluster-cn-1"
    CACHE_DIR = "/var/tmp/$(USER)"
    MIN_FREE = 100 * 1024 * 1024

Two keys still apply: ``CACHE_DIR`` is where ``cf -d`` puts a job's output files, and
``IGNORE_BUNDLE`` makes ``*.bundle`` an ordinary file. The daemon's settings replace the rest. The
file is never evaluated as Python. An invalid line is reported and skipped.
"""

from __future__ import annotations

import os
import pwd
import stat

from swarmcache.engine.client.local_socket import reason_of
from swarmcache.values.locations import home_dir
from swarmcache.values.text_files import to_utf8

FILE_NAME = b".cmclient"
FILE_MAX_BYTES = 64 * 1024

CACHE_DIR_KEYS = ("CACHE_DIR", "CACHE_DIR_I6", "CACHE_DIR_CLUSTER")
OBSOLETE_KEYS = {
    "MASTER_HOST",
    "MASTER_HOST_I6",
    "MASTER_HOST_CLUSTER",
    "MASTER_PORT",
    "MAX_USAGE",
    "MIN_AGE",
    "MIN_FREE",
    "SLOW_COPY",
    "SOCKET_TIMEOUT",
    "STAT_TIMEOUT",
}
# CacheManager's client applies the *_CLUSTER keys on these hosts and the *_I6 keys elsewhere.
CLUSTER_HOST_PREFIXES = ("cluster-cn", "cn-")


class CfConfig:
    """The parsed file. ``cache_dir`` is None if unset; ``warnings`` are lines for stderr."""

    def __init__(self) -> None:
        self.cache_dir: str | None = None
        self.ignore_bundle = False
        self.warnings: list[str] = []


def read_config(named: str | None) -> CfConfig:
    """Read the named file, or the user's default one. Errors become warnings in the result."""
    config = CfConfig()
    file = os.fsencode(named) if named is not None else _default_file()
    if file is None:
        return config
    shown = os.fsdecode(file)
    try:
        text = _read(file)
    except FileNotFoundError:
        if named is not None:
            config.warnings.append(
                f"ERROR: cannot read config file {shown}. using build-in defaults"
            )
    except (OSError, ValueError) as error:
        config.warnings.append(
            f"ERROR: cannot read config file {shown}: {reason_of(error)}. using build-in defaults"
        )
    else:
        _read_lines(config, text, shown)
    return config


def _default_file() -> bytes | None:
    home = home_dir(os.environ, os.getuid())
    return None if home is None else os.fsencode(home) + b"/" + FILE_NAME


def _read(file: bytes) -> str:
    """Read a regular file. Raises OSError, ValueError."""
    fd = os.open(file, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)  # a FIFO must not block
    try:
        if not stat.S_ISREG(os.fstat(fd).st_mode):
            raise ValueError("not a regular file")
        content = os.read(fd, FILE_MAX_BYTES + 1)
    finally:
        os.close(fd)
    if len(content) > FILE_MAX_BYTES:
        raise ValueError(f"longer than {FILE_MAX_BYTES} bytes")
    return os.fsdecode(to_utf8(content))


def _read_lines(config: CfConfig, text: str, shown: str) -> None:
    """Apply the file's lines to ``config``. ``shown`` is the file's name for warnings."""
    directories: dict[str, str] = {}
    obsolete: list[str] = []
    for number, line in enumerate(text.splitlines(), 1):
        key, equals, value = (part.strip() for part in line.partition("="))
        if not key or key.startswith("#"):
            continue
        try:
            if not equals:
                raise ValueError("expected KEY = value")
            if key in CACHE_DIR_KEYS:
                directories[key] = _directory(value)
            elif key == "IGNORE_BUNDLE":
                config.ignore_bundle = _boolean(value)
            elif key not in OBSOLETE_KEYS:
                raise ValueError(f"there is no {key}")
            elif key not in obsolete:
                obsolete.append(key)
        except ValueError as error:
            config.warnings.append(f"ERROR: {shown}, line {number}: {error}")
    config.cache_dir = _host_directory(directories)
    if obsolete:
        config.warnings.append(
            f"WARN: {shown}: no meaning any more, see the daemon's settings: {', '.join(obsolete)}"
        )


def _string(value: str) -> str:
    """Parse a quoted or unquoted string. Raises ValueError."""
    if value[:1] in ("'", '"'):
        end = value.find(value[0], 1)
        after = value[end + 1 :].lstrip()
        if end < 0 or (after and not after.startswith("#")):
            raise ValueError(f"expected one text in quotes, not {value}")
        return value[1:end]
    # A comment starts at a "#" after a blank.
    return value[: f"{value} #".replace("\t", " ").index(" #")].rstrip()


def _directory(value: str) -> str:
    """Parse an absolute path, expanding ``~`` and variables. Raises ValueError."""
    path = _string(value).replace("$(HOST)", _host_name()).replace("$(USER)", _user_name())
    if "$" in path or path.startswith("~"):
        from swarmcache.values.path_expansion import expand_path

        try:
            path = expand_path(path, {"HOST": _host_name(), **os.environ}, os.getuid())
        except ValueError as error:
            raise ValueError(f"expected {error}, in {value}") from error
    if not path.startswith("/") or "\0" in path:
        raise ValueError(f'expected an absolute path such as "/var/tmp/$(USER)", not {value}')
    return path


def _boolean(value: str) -> bool:
    text = _string(value.partition("#")[0].rstrip()).lower()
    if text not in ("true", "false", "1", "0"):
        raise ValueError(f"expected True or False, not {value}")
    return text in ("true", "1")


def _host_directory(directories: dict[str, str]) -> str | None:
    """Return this host's cache directory. The host-specific key overrides the general one."""
    on_cluster = _host_name().startswith(CLUSTER_HOST_PREFIXES)
    special = directories.get("CACHE_DIR_CLUSTER" if on_cluster else "CACHE_DIR_I6")
    return special or directories.get("CACHE_DIR")


def _host_name() -> str:
    return os.uname().nodename.partition(".")[0]


def _user_name() -> str:
    """Look the name up in the passwd database, because schedulers clear ``USER``."""
    try:
        return pwd.getpwuid(os.getuid()).pw_name
    except KeyError:
        return str(os.getuid())
