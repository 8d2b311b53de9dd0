"""The paths that a job reads, from the options of ``run``, and how they enter its command line.

Nothing here touches a file server.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from enum import StrEnum

import msgspec

from swarmcache.commands import BadOption

# The name of the input of --env. No variable can have it.
ENVIRONMENT = "python-env"
_VARIABLE = r"[A-Za-z_][A-Za-z0-9_]*"
# ${NAME} is left to the shell that the command may start.
_PLACEHOLDER = re.compile(rf"(?<!\$)\{{({_VARIABLE})\}}")


class Kind(StrEnum):
    DATA = "data"
    ARCHIVE = "archive"
    ENVIRONMENT = "environment"
    PACKED_ENVIRONMENT = "packed environment"


class Input(msgspec.Struct, frozen=True):
    """A path that each node caches before the command starts.

    ``name``: under which the job gets it; empty for ``--prefetch``. ``path`` is absolute.
    """

    kind: Kind
    path: bytes
    name: str = ""

    @property
    def original(self) -> bytes | None:
        """What a node without a copy reads instead. An archive has no such path."""
        return self.path if self.kind in (Kind.DATA, Kind.ENVIRONMENT) else None

    @property
    def is_linked(self) -> bool:
        """Whether the job reaches it through the node's ``links``."""
        return bool(self.name)

    @property
    def is_environment(self) -> bool:
        return self.kind in (Kind.ENVIRONMENT, Kind.PACKED_ENVIRONMENT)

    @property
    def option(self) -> str:
        """How a message names it."""
        if self.is_environment:
            return "--env"
        if not self.name:
            return "--prefetch"
        return f"--{'data' if self.kind is Kind.DATA else 'extract'} {self.name}"


def parse_inputs(
    prefetch: Sequence[str], data: Sequence[str], extract: Sequence[str], env: Sequence[str]
) -> list[Input]:
    """Raises BadOption."""
    inputs = [Input(Kind.DATA, absolute(text, "--prefetch")) for text in prefetch]
    for option, kind, texts in (("--data", Kind.DATA, data), ("--extract", Kind.ARCHIVE, extract)):
        for text in texts:
            name, equals, path = text.partition("=")
            if not (equals and re.fullmatch(_VARIABLE, name)):
                raise BadOption(option, f"expected NAME=PATH, such as DATA=/nfs/data, not {text!r}")
            if name == "PATH" or name.startswith("SWARMCACHE_"):
                raise BadOption(option, f"the job needs the variable {name}: choose another name")
            if any(each.name == name for each in inputs):
                raise BadOption(option, f"the name {name} is given twice")
            if not path:
                raise BadOption(option, f"the path of {name} is empty")
            # Only bash expands a tilde after "=".
            inputs.append(Input(kind, absolute(os.path.expanduser(path), option), name))
    if len(env) > 1:
        raise BadOption("--env", "only one environment can be active")
    return inputs + [Input(Kind.ENVIRONMENT, absolute(text, "--env"), ENVIRONMENT) for text in env]


def absolute(text: str, option: str) -> bytes:
    """Raises BadOption."""
    if not text:
        raise BadOption(option, "is empty")
    return os.fsencode(text if os.path.isabs(text) else os.path.join(os.getcwd(), text))


def substituted(command: Sequence[str], paths: Mapping[str, str]) -> list[str]:
    """Replace each ``{NAME}`` for which there is a path. Other braces stay."""
    return [_PLACEHOLDER.sub(lambda found: paths.get(found[1], found[0]), word) for word in command]
