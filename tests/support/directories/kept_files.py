"""Changes of a copy's files that show only in their ctime."""

import time

from tests.support.directories import local_files


def touch(path):
    """Give a file a ctime that is later than now. The kernel's clock for files lags by a tick."""
    began_ns = time.time_ns()
    while path.stat().st_ctime_ns <= began_ns:
        path.chmod(path.stat().st_mode)


def edit(path):
    local_files.edit(path)
    touch(path)
