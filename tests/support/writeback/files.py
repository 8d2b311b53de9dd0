"""A known mtime and a failing system call, for copies of single files."""

import errno
import os

MTIME_NS = 1_700_000_000_123_456_789


def fail(*_):
    raise OSError(errno.EIO, os.strerror(errno.EIO))
