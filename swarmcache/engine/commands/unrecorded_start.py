"""The start of a command for which ``bin/swarmcache`` had no valid record of Python's libraries.

It runs before the code archive is in use, so it imports the search only when that is needed.
"""

from __future__ import annotations

import os
import sys

from swarmcache.system.console import report
from swarmcache.system.library_path import SAVED_VARIABLE, VARIABLE, own_path

_STARTS_DAEMONS = ("run", "start", "daemon", "tracker", "demo")
_NOT_RECORDED = (
    "cannot record its Python's libraries: LD_LIBRARY_PATH has wrong ones, lacks some, or has them"
    " where other users can write; jobs must keep that Python's module loaded"
)
_FOREIGN = (
    "its Python needs libraries that another account can change, in {}; that account can run code"
    " as each user of this installation, and root cannot use it"
)


def settle_libraries(command: str, record: str) -> None:
    """Write the record if that is due, and start again if this Python lacks its libraries.

    If they are not found, the command goes on, since it may not need them.
    """
    has_libraries = _has_libraries(command)
    records = _is_record_due(command, record) and _is_own_venv(os.path.dirname(record))
    if has_libraries and not records:
        return

    from swarmcache.system.service.own_libraries import find_libraries, write_record

    libraries = find_libraries()
    if libraries is None:
        if command == "--version" and own_path():
            report(_NOT_RECORDED)
        return
    if records:
        write_record(record, libraries)
        if libraries.foreign:
            report(_FOREIGN.format(", ".join(libraries.foreign)))
    if has_libraries:
        return

    paths = [libraries.path]
    if os.environ.get("LD_PRELOAD") or os.environ.get("LD_AUDIT"):  # as in ``bin/swarmcache``
        paths.append(own_path())
    _start_again(":".join(filter(None, paths)))


def _has_libraries(command: str) -> bool:
    """Whether this process can load the libraries that the command cannot do without."""
    names = ("_ctypes", "_sqlite3", "_ssl", "zlib") if command in _STARTS_DAEMONS else ("_ctypes",)
    try:
        for name in names:
            __import__(name)
    except ImportError:
        return False
    return True


def _is_record_due(command: str, record: str) -> bool:
    """Whether this command writes the record of Python's libraries.

    A job never replaces an existing record, which may be right for other nodes.
    """
    if command == "--version":
        return True
    return command in _STARTS_DAEMONS and not os.path.lexists(record)


def _is_own_venv(venv: str) -> bool:
    return os.stat(venv).st_uid == os.geteuid() and os.access(venv, os.W_OK)


def _start_again(library_path: str) -> None:
    """Execute this command again. It bypasses the launcher, so this happens only once."""
    saved = f"={os.environ[VARIABLE]}" if VARIABLE in os.environ else ""
    environ = {**os.environ, VARIABLE: library_path, SAVED_VARIABLE: saved}
    os.execve(sys.executable, sys.orig_argv, environ)  # noqa: S606
