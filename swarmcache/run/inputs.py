"""The paths that a job reads, from the options of ``run``, and how they enter its command line.

Nothing here touches a file server.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Mapping, Sequence

from swarmcache.engine.client.names import has_bucket_scheme, is_hub_name, is_too_long
from swarmcache.run.logic.protocol import Input, InputKind
from swarmcache.system.console import BadOption
from swarmcache.system.linux import PATH_MAX

# The name of the input of --env. No variable can have it.
ENVIRONMENT = "python-env"
HUB_CACHE = b"hub-cache"  # in a node's directory of links; no variable can have this name either
_VARIABLE = r"[A-Za-z_][A-Za-z0-9_]*"
# ${NAME} is left to the shell that the command may start.
_PLACEHOLDER = re.compile(rf"(?<!\$)\{{({_VARIABLE})\}}")


def parse_inputs(
    prefetch: Sequence[str],
    data: Sequence[str],
    extract: Sequence[str],
    env: Sequence[str],
    mount: Sequence[str] = (),
) -> list[Input]:
    """Turn the values of the options that name paths into inputs. Raises BadOption."""
    inputs = [_input(InputKind.DATA, text, "--prefetch") for text in prefetch]
    inputs += [_input(InputKind.MOUNT, text, "--mount") for text in mount]
    for option, kind, texts in (
        ("--data", InputKind.DATA, data),
        ("--extract", InputKind.ARCHIVE, extract),
    ):
        for text in texts:
            name, equals, path = text.partition("=")
            if not equals or "/" in name:
                raise BadOption(option, f"expected NAME=PATH, such as DATA=/nfs/data, not {text!r}")
            if not re.fullmatch(_VARIABLE, name):
                raise BadOption(option, f"{name!r} is no variable name: use letters, digits and _")
            if name == "PATH" or name.startswith("SWARMCACHE_"):
                raise BadOption(option, f"the job needs the variable {name}: choose another name")
            if any(each.name == name for each in inputs):
                raise BadOption(option, f"the name {name} is given twice")
            if not path:
                raise BadOption(option, f"the path of {name} is empty")
            inputs.append(_input(kind, path, option, name))
    if len(env) > 1:
        raise BadOption("--env", "only one environment can be active")
    if any(is_hub_name(os.fsencode(text)) for text in env):
        raise BadOption("--env", "expected a directory or an archive, not an hf:// name")
    return inputs + [_input(InputKind.ENVIRONMENT, text, "--env", ENVIRONMENT) for text in env]


def _input(kind: InputKind, text: str, option: str, name: str = "") -> Input:
    typed = os.fsencode(text)
    if option not in ("--prefetch", "--env"):  # only bash expands a tilde after "="
        text = os.path.expanduser(text)
    return Input(kind, typed if is_hub_name(typed) else absolute(text, option), name, typed=typed)


def absolute(text: str, option: str) -> bytes:
    """Make an option's path absolute, without resolving links. Raises BadOption."""
    if not text:
        raise BadOption(option, "is empty")
    if is_too_long(os.fsencode(text)) and not has_bucket_scheme(os.fsencode(text)):
        raise BadOption(option, f"has more than {PATH_MAX - 1} bytes")
    return os.fsencode(text if os.path.isabs(text) else os.path.join(os.getcwd(), text))


def placeholders(command: Sequence[str]) -> set[str]:
    """The names that a command has in braces."""
    return {found for word in command for found in _PLACEHOLDER.findall(word)}


def misspelt(command: Sequence[str], names: Collection[str]) -> list[tuple[str, str]]:
    """Each word in braces that differs from an unused name only in case, with that name."""
    typed = placeholders(command)
    unused = {name.lower(): name for name in names if name not in typed}
    return [
        (each, unused[each.lower()]) for each in sorted(typed - {*names}) if each.lower() in unused
    ]


def bypassed(command: Sequence[str], inputs: Sequence[Input], directory: str) -> list[str]:
    """A warning for each input whose original the command names. ``directory``: the current one.

    A command that has ``{NAME}`` or ``$NAME`` too may well write its results to the original.
    """
    text = " ".join(command)
    # A bare word may be anything, but a relative path has a slash or a suffix.
    words = [word for word in {*command, *re.split(r"[\s=,:;'\"]", text)} if {*"/."} & {*word}]
    paths = [os.path.normpath(os.path.join(directory, word)) + "/" for word in words]
    lines = []
    for given in inputs:
        original = os.path.normpath(os.fsdecode(given.path))
        is_named = any(path.startswith(original + "/") for path in paths)
        has_placeholder = re.search(rf"[${{]{given.name}\b", text)
        if given.name and given.original and is_named and not has_placeholder:
            remedy = "omit the path" if given.is_environment else f"write {{{given.name}}}"
            lines.append(
                f"{given.option}: the command names {original!r}, which is on the file server:"
                f" {remedy}, or use --mount"
            )
    return lines


def substituted(command: Sequence[str], paths: Mapping[str, str]) -> list[str]:
    """Replace each ``{NAME}`` for which there is a path. Other braces stay."""
    return [_PLACEHOLDER.sub(lambda found: paths.get(found[1], found[0]), word) for word in command]
