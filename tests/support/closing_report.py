"""Separates the closing report of `run` from the rest of a job's output."""

import re

_LINE = re.compile(
    r"swarmcache: (the job waited |(also )?read from the file server: "
    r"|.*: (opened \w|never opened|no cached file was seen)).*\n"
)


def without_report(text):
    return _LINE.sub("", text)
