"""Escapes for names that other people have chosen, and that could otherwise control a terminal."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable

# Control characters, and the surrogates that stand for bytes that are not UTF-8.
_CONTROL = re.compile("[\x00-\x1f\x7f-\x9f\udc80-\udcff]")


def escape_controls(name: str) -> str:
    r"""Escape the control characters of a name. Any other name stays as it is, such as AD\ann."""
    return _CONTROL.sub(lambda found: repr(found[0])[1:-1], name)


def shell_line(words: Iterable[str]) -> str:
    """Like ``shlex.join``, but a word with control characters is written as ``$'...'``."""
    return " ".join(map(_shell_word, words))


def _shell_word(word: str) -> str:
    if not _CONTROL.search(word):
        return shlex.quote(word)

    quoted = word.replace("\\", "\\\\").replace("'", "\\'")
    return f"$'{_CONTROL.sub(_shell_escape, quoted)}'"


def _shell_escape(found: re.Match[str]) -> str:
    if found[0] == "\n":
        return "\\n"
    return "".join(f"\\{byte:03o}" for byte in found[0].encode(errors="surrogateescape"))
