"""Counts the system calls on the files of a copy."""

from collections import Counter

FILES = {f"sub/file{number}": b"1" for number in range(600)}


class CallsOnFiles(Counter):
    """Counts the calls that name one of the ``FILES``."""

    def call(self, name, arguments, keywords, do):
        if isinstance(arguments[0], bytes) and arguments[0].startswith(b"file"):
            self[name] += 1
        return do(*arguments, **keywords)
