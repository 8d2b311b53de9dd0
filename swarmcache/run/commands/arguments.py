"""Lets the options of ``run`` that name paths take the words that a shell makes of a pattern.

The ``--`` before COMMAND is optional, so one that is there may belong to the command. In
``--mount A B -- C``, B is therefore a path only if it could not be run, or if A and B are exactly
the matches of a pattern.
"""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from itertools import pairwise
from typing import NamedTuple

from swarmcache.engine.client.names import has_bucket_scheme, is_hub_name
from swarmcache.engine.client.threads import side_by_side
from swarmcache.engine.commands.fast_parser import RUN

_INPUT_OPTIONS = ("--prefetch", "--mount")
_PATH_OPTIONS = (*_INPUT_OPTIONS, "--exclude", "--writable")


class _Option(NamedTuple):
    """One option of the command line.

    In ``--mount A B C``, its ``words`` are ``--mount A``, and its ``further`` words are B and C.
    """

    name: str
    value: str
    words: list[str]
    further: list[str]


def with_repeated_paths(words: list[str]) -> tuple[list[str], str | None]:
    """Turn ``--mount A B -- COMMAND`` into ``--mount A --mount B -- COMMAND``.

    Also returns the first executable that is taken for a path, although it could be the command.
    """
    if "--" not in words or not words[0].startswith("-"):
        return words, None
    end = words.index("--")
    options = _split(words[:end])

    programs = _possible_programs(options)
    executable = None
    if programs and _are_all_matches(programs, options, command=words[end + 1 :]):
        executable = next((word for _, word in programs if shutil.which(word)), None)
        programs = []

    # Repeat the option before each further word, up to the first word that may be the program.
    result = []
    in_command = False
    for option in options:
        result += option.words
        for word in option.further:
            if programs and programs[0] == (option, word):
                in_command = True
            result += [word] if in_command else [option.name, word]
    return result + words[end:], executable


def _split(words: list[str]) -> list[_Option]:
    """Group the words by option. The first word must be an option."""
    options: list[_Option] = []
    remaining = iter(words)
    for word in remaining:
        if not word.startswith("-"):
            options[-1].further.append(word)
            continue
        name, equals, value = word.partition("=")
        next_word = next(remaining, None) if _takes_value(name) and not equals else None
        if next_word is None:
            options.append(_Option(name, value, [word], []))
        else:
            options.append(_Option(name, next_word, [word, next_word], []))
    return options


def _takes_value(name: str) -> bool:
    return name in _PATH_OPTIONS or (name in RUN and not isinstance(RUN[name][1], bool))


def _possible_programs(options: list[_Option]) -> list[tuple[_Option, str]]:
    """The further words at which the command could begin, each with its option."""
    candidates = []
    questions = []
    environment = ""
    for option in options:
        if option.name == "--env":
            environment = option.value
        for previous, word in pairwise([option.value, *option.further]):
            candidates.append((option, word))
            questions.append((option.name, word, previous, environment))

    are_paths = side_by_side(lambda question: _is_plain_path(*question), questions)
    return [each for each, is_path in zip(candidates, are_paths, strict=True) if not is_path]


def _is_plain_path(option: str, word: str, previous: str, environment: str) -> bool:
    """Whether a word after an option's value is a further path, and not the job's program.

    It must exist, be a pattern, an ``hf://`` name or a URL, or resemble the previous path.
    """
    if option not in _PATH_OPTIONS or "{" in word:
        return False

    suffix = os.path.splitext(word)[1]
    is_like_previous = bool(suffix) and previous.endswith(suffix)
    is_beside_previous = "/" in word and os.path.dirname(previous).endswith(os.path.dirname(word))
    name = os.fsencode(word)
    is_expanded_later = is_hub_name(name) or has_bucket_scheme(name) or "*" in word
    if not (is_like_previous or is_beside_previous or is_expanded_later or os.path.lexists(word)):
        return False

    if "/" not in word:
        # A quoted pattern, such as '*.py', may well resemble the program.
        if option not in _INPUT_OPTIONS and (environment or shutil.which(word, path=".")):
            return False
        # A packed environment cannot be searched for the program.
        if environment and (not is_like_previous or os.path.lexists(f"{environment}/bin/{word}")):
            return False

    program = shutil.which(word)
    if program is None:
        return True
    with suppress(OSError), open(program, "rb") as file:  # on some mounts all files are executable
        return is_like_previous and not file.read(4).startswith((b"#!", b"\x7fELF"))
    return False


def _are_all_matches(
    programs: list[tuple[_Option, str]], options: list[_Option], command: list[str]
) -> bool:
    """Whether every possible program is just a path that the shell has made of a pattern.

    If so, the real command is ``command``: the words after ``--``.
    """
    from swarmcache.run.coordinator.expansions import expansions

    names = {option.name for option in options}
    if not command or command[0].startswith("-") or not names <= {*RUN, *_PATH_OPTIONS}:
        return False
    if not all(option.name in _PATH_OPTIONS for option, _ in programs):
        return False
    if not all(side_by_side(os.path.lexists, [word for _, word in programs])):
        return False

    # Two words, such as a script and its data, can be all matches of a pattern by chance.
    can_run = "--env" in names or "{" in command[0] or shutil.which(command[0])
    matches_min = 2 if can_run else 3
    matches = set()
    for option in options:
        for expansion in expansions([option.value, *option.further]):
            if len(expansion) >= matches_min:
                matches.update(expansion)
    return all(word in matches for _, word in programs)
