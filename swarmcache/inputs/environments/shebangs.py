"""Starts a script whose interpreter has a path that is too long for the kernel. No I/O.

``/bin/sh`` becomes the interpreter, and a new second line, which the script's own language skips,
executes the real one. So the script keeps its name, and can still be sourced or imported.
"""

from __future__ import annotations

import os
import re
import shlex

LINE_MAX_BYTES = 255  # what Linux 5.1 and later read of a shebang
OLD_LINE_MAX_BYTES = 127

_SHELLS = re.compile(rb"(ba|da|k|z)?sh")
# These run another program unless the first line names them, and take their options from it.
_READ_THE_SHEBANG = re.compile(rb"perl|ruby")
_HASH_COMMENTS = re.compile(rb"python|pypy|perl|ruby|Rscript|tclsh|wish")
_CODING = re.compile(rb"[ \t]*#.*?(coding[:=][ \t]*[-\w.]+)")


def line_max_bytes(kernel_release: str) -> int:
    """The longest shebang line that this kernel reads."""
    version = [int(each) for each in re.findall(r"\d+", kernel_release)[:2]]
    return LINE_MAX_BYTES if version >= [5, 1] else OLD_LINE_MAX_BYTES


def can_start(line: bytes) -> bool:
    """Whether ``shortened`` keeps the interpreter of a shebang. If not, ``PATH`` decides."""
    interpreter, *argument = _words(line)
    if _SHELLS.fullmatch(name := os.path.basename(interpreter)):
        return not {*b"Cf"} <= {*b"".join(argument)}  # ``shortened`` uses -Cf as its own mark
    return bool(_HASH_COMMENTS.match(name))


def shortened(line: bytes, rest: bytes) -> bytes:
    """The lines that replace a shebang. ``rest`` is what follows it."""
    interpreter, *argument = _words(line)
    name = os.path.basename(interpreter)
    if not can_start(line):
        return b" ".join([b"#!/usr/bin/env" + (b" -S" if argument else b""), name, *argument])
    command = os.fsencode(shlex.join(map(os.fsdecode, [interpreter, *argument])))
    start = b'exec %s "$0" "$@"' % command
    if _SHELLS.fullmatch(name):
        # Both shells run the second line. Two unusual options tell the first from the second.
        return b"#!/bin/sh -Cf\ncase $- in *C*f*|*f*C*) set +Cf; %s;; esac" % start

    first = b"#!/bin/sh"
    if _READ_THE_SHEBANG.match(name):  # beyond what the kernel reads
        first = b" ".join([first.ljust(LINE_MAX_BYTES + 1), name, *argument])
    # To the language, which skips a form feed, the second line is a comment, so a docstring and
    # ``from __future__`` stay valid. The shell takes the form feed for the start of a command name,
    # whose failure is silenced.
    coding = _CODING.match(rest)
    return b"%s\n\f#/ 2>/dev/null || %s%s" % (first, start, b" # " + coding[1] if coding else b"")


def _words(line: bytes) -> list[bytes]:
    """The interpreter and, as the kernel passes it, all the rest as one argument."""
    return line[2:].strip().split(None, 1)
