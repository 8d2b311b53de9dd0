"""A drop-in replacement for CacheManager's Python package, ``cache-manager``.

    import importlib, sys
    sys.path += ["/usr/local/", "/usr/local/cache-manager/"]
    cm = importlib.import_module("cache-manager")
    path = cm.cacheFile("/nfs/corpus/train.hdf")

``swarmcache install-cf`` copies this file to ``PREFIX/cache-manager/__init__.py``. Its callers have
their own, often older, Python environments without swarmcache. It therefore supports Python 3.7,
uses only the standard library, and runs the ``cf`` program next to it. The public names are
CacheManager's.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import threading

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from typing import TypeVar

    Name = TypeVar("Name", str, bytes)

__all__ = [
    "ClientConfiguration",
    "CmClient",
    "LogLevel",
    "cacheFile",
    "copyFile",
]

_DIRECTORY = os.path.dirname(os.path.abspath(__file__))
_CF = os.path.join(_DIRECTORY, "cf")
# HOST:PATH:SIZE. The path may contain newlines.
_LOCATION = re.compile(rb"([^:]*):(.*?):([0-9]+)\n", re.DOTALL)


class LogLevel:
    """The verbosity of ``cf`` on stderr."""

    QUIET, NORMAL, DEBUG = 0, 1, 2
    _level: int = NORMAL

    @classmethod
    def set(cls, level: int) -> None:
        cls._level = level

    @classmethod
    def get(cls) -> int:
        return cls._level

    @classmethod
    def enableDebug(cls) -> None:
        cls._level = cls.DEBUG


def _run(
    options: list[str],
    names: Iterable[str | bytes],
    verbose: bool = True,
    strict: bool = False,
) -> tuple[int, bytes]:
    """Run ``cf`` and return its exit code and stdout. Raises OSError."""
    if LogLevel.get() >= LogLevel.DEBUG:
        options = ["--debug", *options]
    environment = dict(os.environ)
    if strict:
        environment["SWARMCACHE_CF__STRICT"] = "true"
    quiet = not verbose or LogLevel.get() <= LogLevel.QUIET
    # If the program ignores SIGCHLD, the kernel discards exit codes and every child appears to
    # succeed. Only the main thread can reset the handler, so other threads report failure.
    ignored = signal.getsignal(signal.SIGCHLD) == signal.SIG_IGN
    main = threading.current_thread() is threading.main_thread()
    if ignored and main:
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    try:
        process = subprocess.Popen(
            [_CF, *options, "--", *(os.fsencode(name) for name in names)],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL if quiet else None,
            env=environment,
        )
        printed, _ = process.communicate()
    finally:
        if ignored and main:
            signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    return 1 if ignored and not main else process.returncode, printed


def _path(printed: bytes, otherwise: Name) -> Name:
    """Return the path that ``cf`` printed, or ``otherwise``, with the type of ``otherwise``."""
    path = printed[:-1] if printed.endswith(b"\n") else printed
    if not path:
        return otherwise
    if isinstance(otherwise, bytes):
        return path
    return os.fsdecode(path)


def cacheFile(filename: Name, verbose: bool = True) -> Name:
    """Return the path of a local copy, or the original path on failure. Never raises."""
    try:
        return _path(_run([], [filename], verbose)[1], filename)
    except (OSError, ValueError) as error:  # cf is missing, or the name contains NUL
        _log_error(error)
        return filename


def copyFile(src: str | bytes, dst: str | bytes, verbose: bool = True) -> bool:
    """Copy a file to a file server and return whether that succeeded. Never raises."""
    try:
        return _run(["-cp"], [src, dst], verbose)[0] == 0
    except (OSError, ValueError) as error:
        _log_error(error)
        return False


def _log_error(error: Exception) -> None:
    sys.stderr.write(f"ERROR: {error}\n")


class ClientConfiguration:
    """Selects CacheManager's configuration file. The default is ``~/.cmclient``."""

    def __init__(self, filename: str | None = None) -> None:
        self.filename = filename

    def loadDefault(self) -> bool:
        self.filename = None
        return True

    def options(self) -> list[str]:
        """Return the ``cf`` options that select this file."""
        return [] if self.filename is None else ["--config", os.fspath(self.filename)]


class CmClient:
    """Fetches and copies files. ``single`` is ignored: there is no persistent connection."""

    def __init__(self, config: ClientConfiguration | None = None, single: bool = True) -> None:
        self._config = config if config is not None else ClientConfiguration()
        self.single = single

    def isConnected(self) -> bool:
        """Return whether a daemon is running on this host."""
        return self._call(["--ping"], [])[0] == 0

    def fetch(
        self,
        filename: Name,
        forceBundle: bool = False,
        conjunct: bool = False,
        locateLimit: int = -1,
    ) -> tuple[Name, bool]:
        """Return the path to use and whether it is cached. ``locateLimit`` is ignored."""
        options = ["--bundle"] if forceBundle else []
        options += ["--conjunct"] if conjunct else []
        code, printed = self._call(options, [filename], strict=True)
        return _path(printed, filename), code == 0

    def getLocations(
        self,
        files: Iterable[str | bytes],
        locations: list[tuple[str, str, int]],
        forceBundle: bool = False,
        limit: int = -1,
    ) -> bool:
        """Append (host, path, size in bytes) for each copy. Return False if a file is missing.

        ``limit`` is the maximum number of copies per file; 0 or less means all.
        """
        options = ["--bundle"] if forceBundle else []
        code, printed = self._call([*options, "-ll", str(max(0, limit))], files)
        for host, path, size_bytes in _LOCATION.findall(printed):
            locations.append((os.fsdecode(host), os.fsdecode(path), int(size_bytes)))
        return code == 0

    def copy(
        self,
        src: str | bytes,
        dst: str | bytes,
        register: bool = True,
        forceBundle: bool = False,
    ) -> bool:
        """Copy a file to a file server and return whether that succeeded."""
        options = ["-cp"]
        options += [] if register else ["-n"]
        options += ["--bundle"] if forceBundle else []
        return self._call(options, [src, dst])[0] == 0

    def getDestination(self, fs: str, filename: Name) -> Name:
        """Return a local path for an output file. ``fs``, the file server, is ignored."""
        return _path(self._call(["-d"], [filename])[1], filename)

    def _call(
        self, options: Sequence[str], names: Iterable[str | bytes], strict: bool = False
    ) -> tuple[int, bytes]:
        try:
            return _run([*self._config.options(), *options], names, strict=strict)
        except (OSError, ValueError) as error:
            _log_error(error)
            return 127, b""
