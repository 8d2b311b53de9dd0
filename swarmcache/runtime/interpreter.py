"""The command with which a daemon or a client starts another Python process."""

import sys

# Early releases of Python 3.11 hold the GIL until a child's ``exec`` has ended. The interpreter may
# be on a slow file server, and the shell is not.
_SHELL = ("/bin/sh", "-c", 'exec "$0" "$@"')


def python_command() -> list[str]:
    """The words that start this interpreter without stalling the caller's other threads."""
    return [*_SHELL, sys.executable]
