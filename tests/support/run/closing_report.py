"""Separates the closing report of `run` from the rest of a job's output."""

import re

_OTHER_READS = re.compile(r"swarmcache: (also )?read from the file server: .*\n")
_USE_OF_INPUTS = re.compile(
    r"swarmcache: (the job waited |.*: (opened \w|no cached file was|the originals of mounted)).*\n"
)
_PROGRESS = re.compile(r"swarmcache: copying to \d+ node.*\n")  # on a slow machine


def without_other_reads(text):
    """Remove the line that `run` prints only if its observer happens to see an open file."""
    return _OTHER_READS.sub("", text)


def without_report(text):
    """Remove the closing report, and the lines of progress."""
    return _PROGRESS.sub("", _USE_OF_INPUTS.sub("", without_other_reads(text)))
