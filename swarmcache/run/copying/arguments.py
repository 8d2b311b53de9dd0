"""Splits the arguments of a copy tool into options and operands.

``getopt`` cannot do it: it needs all of a tool's options, which differ among releases, and it has
no optional values. Here it is enough to know which options take the next word.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple


class BadArguments(Exception):
    """The tool will refuse its arguments."""


class Syntax(NamedTuple):
    """``with_value``: the options that need a value, such as ``-t`` and ``--suffix``.

    ``flags``: if long options may be abbreviated, all the other ones.
    """

    with_value: Collection[str]
    flags: Collection[str] = ()


class Arguments(NamedTuple):
    """The options in their order, each with its value or None, and the operands."""

    options: list[tuple[str, str | None]]
    operands: list[str]

    def has(self, *names: str) -> bool:
        return bool(self.last_of(*names))

    def last_of(self, *names: str) -> str:
        """The one of these options that comes last, and so counts; empty if there is none."""
        return next((name for name, _ in reversed(self.options) if name in names), "")

    def value_of(self, *names: str) -> str:
        return next((value or "" for name, value in reversed(self.options) if name in names), "")

    def words(self) -> list[str]:
        """Arguments with the same meaning."""
        words = []
        for name, value in self.options:
            if value is None:
                words.append(name)
            else:
                words += [f"{name}={value}"] if name.startswith("--") else [name, value]
        return [*words, "--", *self.operands]


def parse(words: Sequence[str], syntax: Syntax) -> Arguments:
    """Raises BadArguments."""
    arguments, rest = Arguments([], []), iter(words)
    for word in rest:
        if word == "--":
            arguments.operands.extend(rest)
        elif word.startswith("--"):
            arguments.options.append(_long_option(word, rest, syntax))
        elif word.startswith("-") and word != "-":
            arguments.options.extend(_short_options(word, rest, syntax))
        else:
            arguments.operands.append(word)
    return arguments


def _long_option(word: str, rest: Iterator[str], syntax: Syntax) -> tuple[str, str | None]:
    name, has_value, value = word.partition("=")
    known = (*syntax.with_value, *syntax.flags)
    if syntax.flags and name not in known:
        matches = [each for each in known if each.startswith(name)]
        if len(matches) > 1:
            raise BadArguments
        name = matches[0] if matches else name

    if has_value:
        return name, value
    return name, _next_word(rest) if name in syntax.with_value else None


def _short_options(
    word: str, rest: Iterator[str], syntax: Syntax
) -> Iterator[tuple[str, str | None]]:
    for end, letter in enumerate(word[1:], 2):
        name = f"-{letter}"
        if name in syntax.with_value:
            yield name, word[end:] or _next_word(rest)
            return
        yield name, None


def _next_word(rest: Iterator[str]) -> str:
    word = next(rest, None)
    if word is None:
        raise BadArguments
    return word
