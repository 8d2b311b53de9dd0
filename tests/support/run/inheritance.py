"""Compares what a program inherits with and without `run`, as the manual describes it."""

import os
import re
import sys
from fnmatch import fnmatchcase

from testbed.installation import REPOSITORY

# Sets unusual values, and becomes its arguments. A shell could not set all of them.
_CALLER = r"""
import os, resource, signal, sys
environ = {name: value for name, value in os.environb.items() if name != b"LC_CTYPE"}
environ |= {
    b"SHELLOPTS": b"braceexpand:errexit:hashall:interactive-comments:nounset:pipefail",
    b"BASHOPTS": b"extglob:nullglob",
    b"BASH_FUNC_module%%": b"() {  echo loaded\n}",
    b"BASH_ENV": b"/dev/null", b"POSIXLY_CORRECT": b"1",
    b"PS1": b"(venv) ", b"IFS": b":", b"OPTIND": b"3", b"OLDPWD": b"/gone",
    b"LD_LIBRARY_PATH": environ.get(b"LD_LIBRARY_PATH", b"") + b":/module",
    b"LD_PRELOAD": b"libm.so.6",
    b"EMPTY": b"", b"odd.name": b"a=b", b"ODD_VALUE": b" \\ '\"$(false)\n\x01\x7f\xff\xc3",
}
for kind in (resource.RLIMIT_NOFILE, resource.RLIMIT_MSGQUEUE, resource.RLIMIT_SIGPENDING):
    resource.setrlimit(kind, (500, resource.getrlimit(kind)[1]))
os.umask(0o027)
signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
for number in (signal.SIGPIPE, signal.SIGHUP, signal.SIGUSR2):
    signal.signal(number, signal.SIG_IGN)
os.sched_setaffinity(0, [max(os.sched_getaffinity(0))])
os.dup2(os.open(os.devnull, os.O_RDONLY), 9)
os.execvpe(sys.argv[1], sys.argv[1:], environ)
"""
CALLER = [sys.executable, "-IS", "-c", _CALLER]
# Neither a shell nor Python, which change what they inherit. It skips descriptors that are closed.
_FILES = ["environ", "status", "limits", *(f"fdinfo/{fd}" for fd in (*range(32), 255))]
PROBE = ["head", "--verbose", "--bytes=1M", *(f"/proc/self/{name}" for name in _FILES)]


def differences(plain, under_run):
    """What differs between two outputs of `PROBE`, except for the variables in the manual."""
    manual = (REPOSITORY / "docs/reference/run.md").read_text()
    section = manual.partition("### What the command inherits")[2].partition("\n#")[0]
    listed = re.findall("`(.+?)`", "".join(re.findall(r"^\|.*?\|", section, re.MULTILINE)))

    before, after = _inherited(plain), _inherited(under_run)
    return {
        name: (before.get(name), after.get(name))
        for name in before | after
        if before.get(name) != after.get(name)
        and not any(fnmatchcase(name, pattern) for pattern in listed)
    }


def _inherited(output):
    _, *parts = re.split(r"\n?==> /proc/self/(\S+) <==\n", os.fsdecode(output))
    files = dict(zip(parts[::2], parts[1::2], strict=True))
    variables = dict(entry.split("=", 1) for entry in files.pop("environ").split("\0")[:-1])
    assert "ODD_VALUE" in variables
    status = re.findall(r"(Umask|SigIgn|SigBlk|Cpus_allowed):\s*(\S+)", files.pop("status"))
    limits = re.findall(r"(Max \D+?)  +(.*)", files.pop("limits"))
    return {**variables, **dict(status), **dict(limits), "open descriptors": sorted(files)}
