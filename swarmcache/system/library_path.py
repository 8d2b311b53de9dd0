"""The two values of ``LD_LIBRARY_PATH``: that of swarmcache's Python, and that of its caller.

The dynamic loader reads the variable once, at the start. So a program that starts this Python with
another value than the caller's saves that one in ``SAVED_VARIABLE``, and Python puts it back. Other
programs then inherit the caller's value, and ``python_command`` passes swarmcache's value
to each Python that swarmcache starts.
"""

from __future__ import annotations

import os
import sys

VARIABLE = "LD_LIBRARY_PATH"
# It has "=" and the caller's value, or is empty if the caller has none.
SAVED_VARIABLE = "_SWARMCACHE_SAVED_LIBRARY_PATH"
# The shell command that sets it.
SAVE_COMMAND = f'export {SAVED_VARIABLE}="${{{VARIABLE}+=${VARIABLE}}}"'

_replaced: dict[str, str] = {}  # the variable as it was before ``restore_callers_path``


def restore_callers_path() -> None:
    """Put the caller's value back into this process's variables, if it was saved."""
    saved = os.environ.pop(SAVED_VARIABLE, None)
    if saved is None:
        return

    _replaced[VARIABLE] = os.environ.pop(VARIABLE, "")
    if saved:
        os.environ[VARIABLE] = saved.removeprefix("=")


def own_path() -> str:
    """The value with which this Python finds its libraries."""
    return _replaced.get(VARIABLE, callers_path())


def callers_path() -> str:
    """The value that other programs inherit. To the loader, an empty one is the same as none."""
    return os.environ.get(VARIABLE, "")


def python_command() -> list[str]:
    """The words that start this interpreter with its libraries, among the caller's variables.

    They always begin with a shell. Early releases of Python 3.11 hold the GIL until a child's
    ``exec`` has ended, and the interpreter may be on a slow file server.
    """
    if own_path() == callers_path():
        return ["/bin/sh", "-c", 'exec "$0" "$@"', sys.executable]

    script = f'{SAVE_COMMAND} "$0"; exec "$@"'
    return ["/bin/sh", "-c", script, f"{VARIABLE}={own_path()}", sys.executable]
