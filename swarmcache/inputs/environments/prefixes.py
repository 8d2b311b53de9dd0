"""Replaces the installation prefix of an environment in the content of a file. No I/O."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Callable, Collection, Iterable

# conda-build compiles with a prefix of this length, and installers pad the real one with NULs.
CONDA_PLACEHOLDER_BYTES = 255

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


# A layer is valid on one node, and is derived again after a reboot.
SHEBANG_MAX_BYTES = line_max_bytes(os.uname().release)

_NAME_BYTE = rb"[\w.+@~\x80-\xff-]"
_NEEDS_QUOTES = re.compile(rb"[^\w@%+=:,./~\x80-\xff-]")
_ENV_SHEBANG = re.compile(rb"#! ?/usr/bin/env +(\S+)")
_NULS = re.compile(rb"\0*")


class Relocation:
    """Replaces each of the ``old`` prefixes with ``new``.

    A shebang ``/usr/bin/env NAME`` gets the path in ``new`` if NAME is among the ``programs``.
    Raises ValueError if ``new`` needs shell quotes that the files do not have.
    """

    def __init__(self, old: Iterable[bytes], new: bytes, programs: Collection[bytes] = ()) -> None:
        self._old = sorted(set(old), key=len, reverse=True)
        self._new = new
        self._programs = programs

        # A colon would split ``PATH``. A space is safe only if all old prefixes had one, so that
        # the files quote them, and no shebang is to get the path.
        special = set(_NEEDS_QUOTES.findall(new)) - {b" "}
        if b":" in new:
            special.add(b":")
        if b" " in new and (programs or not all(b" " in each for each in self._old)):
            special.add(b" ")
        if special:
            shown = os.fsdecode(min(special))
            raise ValueError(f"scripts cannot be relocated to a path that contains {shown!r}")

        # Match an old prefix unless a name continues after it. "(?!)" matches nothing.
        choices = b"|".join(map(re.escape, self._old)) or b"(?!)"
        self._prefix = re.compile(b"(?:%s)(?!%s)" % (choices, _NAME_BYTE))

    def applies_to(self, content: bytes) -> bool:
        return any(each in content for each in self._old)

    def text(self, content: bytes) -> bytes:
        """Relocate a text file, and keep its shebang within the kernel's limit."""
        line, newline, rest = content.partition(b"\n")
        line, rest = self._first_line(line), self._replace(rest)
        if self._is_too_long(line):
            line = shortened(line, rest)
        return line + newline + rest

    def loses_interpreter(self, content: bytes) -> bool:
        """Whether ``text`` leaves it to ``PATH`` to find the interpreter of a script."""
        line = self._first_line(content.partition(b"\n")[0])
        return self._is_too_long(line) and not _can_start(line)

    def _first_line(self, line: bytes) -> bytes:
        """Relocate the first line of a file, which may be a shebang."""
        if (found := _ENV_SHEBANG.match(line)) and found[1] in self._programs:
            return b"#!%s/bin/%s%s" % (self._new, found[1], self._replace(line[found.end() :]))
        return self._replace(line)

    def _is_too_long(self, line: bytes) -> bool:
        return line.startswith(b"#!") and len(line) > SHEBANG_MAX_BYTES and self._new in line

    def binary(self, content: bytes) -> bytes:
        """Relocate the C strings of a file that conda installed, within their NUL padding.

        All offsets stay the same. A string without enough padding keeps the old prefix.
        """
        result = bytearray(content)
        end = 0
        while (found := self._prefix.search(content, end)) is not None:
            start, end = found.start(), content.find(b"\0", found.end())
            if end < 0:
                break
            padding = _NULS.match(content, end)
            assert padding is not None
            string = self._replace(content[start:end]).ljust(end - start, b"\0")
            room_bytes = max(CONDA_PLACEHOLDER_BYTES, len(found[0]))
            if start + len(string) < padding.end() and len(self._new) <= room_bytes:
                result[start : start + len(string)] = string
        return bytes(result)

    def _replace(self, content: bytes) -> bytes:
        def replacement(found: re.Match[bytes]) -> bytes:
            # The end of a longer path is not the prefix, but "-L/prefix" is.
            before = content[max(0, found.start() - 256) : found.start()]
            return found[0] if re.search(b"/%s+\\Z" % _NAME_BYTE, before) else self._new

        return self._prefix.sub(replacement, content)


def leading_out(content: bytes, directory: bytes) -> dict[bytes, bytes]:
    """The entries of a ``.pth`` file in ``directory`` that lead out of its prefix.

    Each comes with its path from the prefix. Like Python, this resolves ".." without following
    links, so two paths of one environment may lead to different places.
    """
    names = {
        line.rstrip(): os.path.normpath(os.path.join(directory, line.rstrip()))
        for line in content.splitlines()
        if not line.startswith((b"#", b"import ", b"import\t"))
    }
    return {entry: name for entry, name in names.items() if name.split(b"/")[0] == b".."}


def anchored(content: bytes, directory: bytes, locate: Callable[[bytes], bytes | None]) -> bytes:
    """Replace each entry that is ``leading_out`` by the path that ``locate`` finds, if any."""
    paths = {entry: locate(name) for entry, name in leading_out(content, directory).items()}
    lines = ((line.rstrip(), line) for line in content.splitlines(keepends=True))
    return b"".join((paths.get(entry) or entry) + line[len(entry) :] for entry, line in lines)


def _can_start(line: bytes) -> bool:
    """Whether ``shortened`` keeps the interpreter of a shebang. If not, ``PATH`` decides."""
    interpreter, *argument = _words(line)
    if _SHELLS.fullmatch(name := os.path.basename(interpreter)):
        return not {*b"Cf"} <= {*b"".join(argument)}  # ``shortened`` uses -Cf as its own mark
    return bool(_HASH_COMMENTS.match(name))


def shortened(line: bytes, rest: bytes) -> bytes:
    """The lines that replace a shebang that is too long for the kernel. ``rest`` follows it.

    ``/bin/sh`` becomes the interpreter, and a new second line, which the script's own language
    skips, executes the real one. So the script keeps its name, and can still be sourced or
    imported.
    """
    interpreter, *argument = _words(line)
    name = os.path.basename(interpreter)
    if not _can_start(line):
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
