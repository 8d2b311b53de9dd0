"""Counts the system calls on the files of a copy, and the calls of Python functions."""

import sys
from collections import Counter

FILES = {f"sub/file{number}": b"1" for number in range(600)}


class CallsOnFiles(Counter):
    """Counts the calls that name one of the ``FILES``."""

    def call(self, name, arguments, keywords, do):
        if isinstance(arguments[0], bytes) and arguments[0].startswith(b"file"):
            self[name] += 1
        return do(*arguments, **keywords)


def python_calls(action):
    """The number of Python functions that an action calls in this thread."""
    calls = Counter()
    sys.setprofile(lambda frame, event, _: calls.update([event]))
    try:
        action()
    finally:
        sys.setprofile(None)
    return calls["call"]
