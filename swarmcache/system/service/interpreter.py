"""The command with which a daemon or a client starts another Python process."""

import sys

from swarmcache.system.library_path import SAVE_COMMAND, VARIABLE, callers_path, own_path


def python_command() -> list[str]:
    """The words that start this interpreter with its libraries, among the caller's variables.

    They always begin with a shell. Early releases of Python 3.11 hold the GIL until a child's
    ``exec`` has ended, and the interpreter may be on a slow file server.
    """
    if own_path() == callers_path():
        return ["/bin/sh", "-c", 'exec "$0" "$@"', sys.executable]

    script = f'{SAVE_COMMAND} "$0"; exec "$@"'
    return ["/bin/sh", "-c", script, f"{VARIABLE}={own_path()}", sys.executable]
