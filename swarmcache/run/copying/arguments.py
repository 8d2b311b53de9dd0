"""Splits the arguments of a copy tool into options and operands.

``getopt`` cannot do it: it needs all of a tool's options, which differ among releases, and it has
no optional values. Here it is enough to know which options take the next word.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from typing import NamedTuple

from msgspec import Struct, field


class BadArguments(Exception):
    """The tool will refuse its arguments."""


class Syntax(NamedTuple):
    """``with_value``: the options that need a value, such as ``-t`` and ``--suffix``.

    ``flags``: if long options may be abbreviated, all the other ones. ``asks``: tells whether any
    other long option takes the next word, which would otherwise count as an operand.
    """

    with_value: Collection[str]
    flags: Collection[str] = ()
    asks: Callable[[str], bool] = lambda _: False


class Option(Struct):
    """``position``: that of the word in which the option ends."""

    name: str
    value: str | None
    position: int

    def words(self) -> list[str]:
        if self.value is None:
            return [self.name]
        return [f"{self.name}={self.value}"] if self.name[1] == "-" else [self.name, self.value]


class Arguments(Struct):
    """The words of a call, and the options and operands among them. An edit changes both."""

    words: list[str]
    options: list[Option] = field(default_factory=list)
    operand_positions: list[int] = field(default_factory=list)

    @property
    def operands(self) -> list[str]:
        return [self.words[position] for position in self.operand_positions]

    def has(self, *names: str) -> bool:
        return bool(self.last_of(*names))

    def last_of(self, *names: str) -> str:
        """The one of these options that comes last, and so counts; empty if there is none."""
        return next((each.name for each in reversed(self.options) if each.name in names), "")

    def value_of(self, *names: str) -> str:
        return next((each.value or "" for each in reversed(self.options) if each.name in names), "")

    def replace_end(self, option: Option, old: str, new: str) -> None:
        """Replace the text with which the value of an option ends."""
        assert option.value is not None and option.value.endswith(old)
        option.value = option.value.removesuffix(old) + new
        self.words[option.position] = self.words[option.position].removesuffix(old) + new

    def replace_operand(self, index: int, new: str) -> None:
        self.words[self.operand_positions[index]] = new

    def words_with(self, *flags: str) -> list[str]:
        """The words with further flags, which come after all options and so override them."""
        end = self.options[-1].position + 1 if self.options else 0
        return [*self.words[:end], *flags, *self.words[end:]]


def parse(words: list[str], syntax: Syntax) -> Arguments:
    """The result keeps ``words`` itself, and not a copy. Raises BadArguments."""
    arguments, position = Arguments(words), 0
    while position < len(words):
        word = words[position]
        if word == "--":
            arguments.operand_positions += range(position + 1, len(words))
            break
        if not _is_option(word):
            arguments.operand_positions.append(position)
        else:
            if word.startswith("--"):
                arguments.options.append(_long_option(words, position, syntax))
            else:
                arguments.options += _short_options(words, position, syntax)
            position = arguments.options[-1].position
        position += 1
    return arguments


def _is_option(word: str) -> bool:
    return word.startswith("-") and word != "-"


def _long_option(words: Sequence[str], position: int, syntax: Syntax) -> Option:
    name, has_value, value = words[position].partition("=")
    known = (*syntax.with_value, *syntax.flags)
    if syntax.flags and name not in known:
        matches = [each for each in known if each.startswith(name)]
        if len(matches) > 1:
            raise BadArguments
        name = matches[0] if matches else name

    if has_value:
        return Option(name, value, position)
    precedes_operand = position + 1 < len(words) and not _is_option(words[position + 1])
    if name in syntax.with_value or (precedes_operand and syntax.asks(name)):
        return _with_next_word(name, words, position)
    return Option(name, None, position)


def _short_options(words: Sequence[str], position: int, syntax: Syntax) -> Iterator[Option]:
    for end, letter in enumerate(words[position][1:], 2):
        name, rest = f"-{letter}", words[position][end:]
        if name in syntax.with_value:
            yield Option(name, rest, position) if rest else _with_next_word(name, words, position)
            return
        yield Option(name, None, position)


def _with_next_word(name: str, words: Sequence[str], position: int) -> Option:
    if position + 1 == len(words):
        raise BadArguments
    return Option(name, words[position + 1], position + 1)
