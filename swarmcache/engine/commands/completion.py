"""``swarmcache __complete WORD...``: tells the shell scripts in ``share/`` what may come next.

The last WORD is the one being typed. The first line of the answer is a ``Kind``. After ``words``,
each line has a candidate, a tab and its description. Everything derives from the typer application,
so the scripts name no command or option. typer's own completion is not used, because it leaves
paths to a fallback that is slow in bash and missing in fish.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterable
from enum import Enum
from pathlib import Path
from typing import Any, Literal, get_args, get_type_hints

import typer.main
from msgspec import Struct, field

from swarmcache.engine.commands.app import build_app
from swarmcache.engine.terminal.output import printing

# The shell itself completes files and programs, with its own quoting and expansions.
Kind = Literal["words", "files", "programs"]
PATH_METAVARS = ("DIR", "FILE", "PATH")


class Completion(Struct, frozen=True):
    kind: Kind
    words: dict[str, str] = field(default_factory=dict)  # with their descriptions


def print_completion(words: list[str]) -> int:
    completion = complete(words or [""])
    with printing():
        print(completion.kind)
        for word, description in completion.words.items():
            print(f"{word}\t{description}")
    return 0


def complete(words: list[str]) -> Completion:
    """Complete the last word. For ``--option=VALUE`` the candidates are values."""
    *before, typed = words
    # typer's commands and parameters have no public types.
    command: Any = typer.main.get_command(build_app(*before[:1]))
    if before and (command := command.commands.get(before[0])) is None:
        return Completion("words")
    context = command.context_class(
        command, **{"help_option_names": ["-h", "--help"], **command.context_settings}
    )
    options = {
        name: item
        for item in command.get_params(context)
        if item.param_type_name == "option" and not item.hidden
        for name in item.opts + item.secondary_opts
    }

    # Go through the earlier words, to see whether the last is an option's value or a program's.
    runs_program = bool(before) and not context.allow_interspersed_args
    rest = iter(before[1:])
    for word in rest:
        if word == "--":
            options = {}
        elif word in options and not options[word].is_flag:
            if next(rest, None) is None:
                return _values(command, options[word], typed)
        elif runs_program and not (options and word.startswith("-")):
            return Completion("files")  # the arguments of that program

    name, equals, value = typed.partition("=")
    if equals and name in options:
        return _values(command, options[name], value)
    takes_arguments = any(item.param_type_name == "argument" for item in command.params)
    if options and (typed.startswith("-") or (before and not takes_arguments)):
        return _matching(((name, item.help) for name, item in options.items()), typed)
    if not before:
        commands = command.commands.items()
        return _matching(((name, item.help) for name, item in commands if not item.hidden), typed)
    return Completion("programs" if runs_program else "files")


def _values(command: Any, option: Any, typed: str) -> Completion:
    """Complete the value of an option.

    The type comes from the command's annotation, since each version of typer has other types.
    """
    kind = get_type_hints(inspect.unwrap(command.callback))[option.name]
    while get_args(kind):  # a list, or a union with None
        kind = get_args(kind)[0]
    if issubclass(kind, Enum):
        return _matching(((each.value, "") for each in kind), typed)
    return Completion("files" if kind is Path or option.metavar in PATH_METAVARS else "words")


def _matching(candidates: Iterable[tuple[str, str | None]], typed: str) -> Completion:
    """Select by prefix, and shorten each help text to its first sentence."""
    words = {
        word: " ".join((text or "").split()).partition(". ")[0].removesuffix(".")
        for word, text in candidates
        if word.startswith(typed)
    }
    return Completion("words", words)
