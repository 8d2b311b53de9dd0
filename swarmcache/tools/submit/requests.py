"""A path that a job script passes to swarmcache, as its dry run records it."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from enum import IntEnum, auto
from typing import NamedTuple

from swarmcache.engine.client.calls.names import has_bucket_scheme, is_hub_name
from swarmcache.engine.commands.fast_parser import RUN

OPTIONS_WITH_VALUE = tuple(name for name, (_, value) in RUN.items() if not isinstance(value, bool))
_NAMED_INPUT_OPTIONS = ("--data", "--extract")  # their value is NAME=PATH
_INPUT_OPTIONS = ("--mount", "--prefetch", "--env", *_NAMED_INPUT_OPTIONS)
_EXCLUDING_OPTIONS = ("--exclude", "--writable")


class Use(IntEnum):
    """How a script requests a path."""

    COPY = auto()  # with ``get``, ``env`` or ``cf``, or as another input of ``run`` or ``start``
    MOUNT = auto()  # with ``run --mount``


class Request(NamedTuple):
    """A requested path, which is absolute. That of a mount may be a pattern or a prefix.

    Only a mount has ``exclusions``, and the ``working_directory`` of its ``run``.
    """

    path: bytes
    use: Use = Use.COPY
    exclusions: tuple[bytes, ...] = ()
    working_directory: bytes = b""


def inputs_of_run(directory: bytes, words: Iterable[bytes]) -> Iterator[Request]:
    """Yield the inputs of a ``run`` in ``directory``. Each word has the form ``--OPTION=VALUE``."""
    parts = (word.partition(b"=") for word in words)
    options = [(os.fsdecode(option), value) for option, _, value in parts]
    exclusions = tuple(value for option, value in options if option in _EXCLUDING_OPTIONS)

    for option, value in options:
        typed = value.partition(b"=")[2] if option in _NAMED_INPUT_OPTIONS else value
        is_no_path = is_hub_name(typed) or has_bucket_scheme(typed)
        if option not in _INPUT_OPTIONS or not typed or is_no_path:
            continue

        path = os.path.join(directory, os.path.expanduser(typed))
        if option == "--mount":
            yield Request(path, Use.MOUNT, exclusions, directory)
        else:
            yield Request(path)
