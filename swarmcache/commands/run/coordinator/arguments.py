"""Lets ``--prefetch`` and ``--mount`` take the several words that a shell makes of a pattern."""

from __future__ import annotations

import os
import shutil
from contextlib import suppress

from swarmcache.commands.fast_parser import RUN


def with_repeated_paths(words: list[str]) -> list[str]:
    """Turn ``--prefetch A B -- COMMAND`` into ``--prefetch A --prefetch B -- COMMAND``.

    The ``--`` is optional and may belong to the command. So B counts as a path only if it could
    not be run, and exists or resembles A.
    """
    result: list[str] = []
    index, end = 0, words.index("--") if "--" in words else 0
    option = environment = ""
    while index < end:
        word, count = words[index], 1
        if word.startswith("-"):
            option, equals, value = word.partition("=")
            if option in RUN and not (equals or isinstance(RUN[option][1], bool)):
                value, count = words[index + 1], 2
            environment = value if option == "--env" else environment
        elif option in ("--prefetch", "--mount") and _is_data(word, result[-1], environment):
            result.append(option)
        else:
            break
        result += words[index : index + count]
        index += count
    return result + words[index:]


def _is_data(word: str, previous: str, environment: str) -> bool:
    suffix = os.path.splitext(word)[1]
    is_like_previous = bool(suffix) and previous.endswith(suffix)
    is_beside_previous = "/" in word and os.path.dirname(previous).endswith(os.path.dirname(word))
    if "{" in word or not (is_like_previous or is_beside_previous or os.path.lexists(word)):
        return False
    # A packed environment cannot be searched for the program.
    may_be_installed = not is_like_previous or os.path.lexists(f"{environment}/bin/{word}")
    if environment and "/" not in word and may_be_installed:
        return False
    if (program := shutil.which(word)) is None:
        return True
    with suppress(OSError), open(program, "rb") as file:  # on some mounts all files are executable
        return is_like_previous and not file.read(4).startswith((b"#!", b"\x7fELF"))
    return False
