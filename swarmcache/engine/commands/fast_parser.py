"""Parses the usual command lines of servers, and of commands that jobs wait for, without typer.

Importing typer takes ten times as long as a cache hit. The typer modules declare the same options.
They get every command line that this parser declines, and so produce all help texts and usage
errors.

Invariant: where ``parse`` returns arguments, typer would pass the same ones.
"""

from __future__ import annotations

import os

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    # Each option's parameter, and a flag's value or the function that converts the argument.
    Options = dict[str, tuple[str, bool | Callable[[str], object]]]


def parse_timeout(text: str) -> float:
    """Parse seconds, a duration or "never". Raises ValueError as ``parse_duration`` does."""
    try:
        if float(text) >= 0:
            return float(text)
    except ValueError:
        if text.lower() in ("never", "none"):
            return float("inf")
    from swarmcache.values.quantities import parse_duration

    return parse_duration(text)


def _path(text: str) -> str:
    """Normalise as ``pathlib`` does, which keeps "..". Typer rejects an unreadable path."""
    path = os.path.normpath(text)
    if (".." in text and path != text) or (os.path.exists(text) and not os.access(text, os.R_OK)):
        raise ValueError(text)
    return path


def _unexamined_path(text: str) -> os.PathLike[str]:
    """A path whose disk may hang."""
    from pathlib import Path

    return Path(text)


def _start_timeout(text: str) -> float:
    if (timeout_s := parse_timeout(text)) < 1:
        raise ValueError(text)
    return timeout_s


def _log_level(text: str) -> str:
    if text not in ("debug", "info", "warning", "error"):
        raise ValueError(text)
    return text


_CLIENT: Options = {
    "--timeout": ("timeout", parse_timeout),
    "--progress": ("progress", True),
    "--no-progress": ("progress", False),
    "--socket": ("socket", _path),
    "--config": ("config_file", _path),
}
_BUNDLE: Options = {"--bundle": ("bundle", True), "--no-bundle": ("bundle", False)}
ENV: Options = {**_CLIENT, "--strict": ("strict", True), "--max-stale": ("max_stale", str)}
GET: Options = {
    **ENV,
    **_BUNDLE,
    "-0": ("nul", True),
    "--null": ("nul", True),
    "--all-or-nothing": ("all_or_nothing", True),
    "--writable": ("writable", str),
    "--extract": ("extract", True),
    "--extract-limit": ("extract_limit", str),
}
CP: Options = {
    **_CLIENT,
    **_BUNDLE,
    "-r": ("recursive", True),
    "--recursive": ("recursive", True),
    "-u": ("update", True),
    "--update": ("update", True),
    "--register": ("register", True),
    "--no-register": ("register", False),
}
START: Options = {
    "--prefetch": ("prefetch", str),
    "--share": ("share", str),
    "--encrypt": ("encrypt", True),
    "--no-encrypt": ("encrypt", False),
    "--hosts": ("hosts", str),
    "--cache-dir": ("cache_dir", str),
    "--keep-cache": ("keep_cache", True),
    "--interface": ("interface", str),
    "--start-timeout": ("start_timeout", _start_timeout),
}
RUN: Options = {
    **START,
    "--mount": ("mount", str),
    "--exclude": ("exclude", str),
    "--no-wait": ("no_wait", True),
    "--verbose": ("verbose", True),
    "--env": ("env", str),
    "--data": ("data", str),
    "--extract": ("extract", str),
    **{option: GET[option] for option in ("--max-stale", "--writable", "--extract-limit")},
}
_SERVER: Options = {
    "--listen": ("listen", str),
    "--secret-file": ("secret_file", _path),
    "--config": ("config_file", _path),
    "--log-level": ("log_level", _log_level),
}
DAEMON: Options = {
    **_SERVER,
    "--advertise": ("advertise", str),
    "--tracker": ("tracker", str),
    "--cache-dir": ("cache_dir", _unexamined_path),
    "--socket": ("socket", _path),
}
TRACKER: Options = {**_SERVER, "--state-dir": ("state_dir", _path)}
# The arguments of these parameters are collected. Of any other, the last one counts.
_REPEATABLE = ("writable", "prefetch", "mount", "exclude", "env", "data", "extract", "cache_dir")
# For each command: its module, which has ``prepare_COMMAND``; its options; the parameter of its
# operands, and whether it takes several.
COMMANDS: dict[str, tuple[str, Options, str, bool]] = {
    "get": ("engine.commands.get.main", GET, "files", True),
    "env": ("inputs.environments.main", ENV, "directory", False),
    "cp": ("writeback.main", CP, "paths", True),
    "run": ("run.commands.main", RUN, "command", True),
    "exec": ("run.task.enter", {}, "command", True),
    "start": ("run.commands.main", START, "", False),
    "stop": ("run.commands.main", {}, "", False),
    "daemon": ("tools.servers.main", DAEMON, "", False),
    "tracker": ("tools.servers.main", TRACKER, "", False),
}


def parse(arguments: list[str]) -> dict[str, Any] | None:
    """Return the arguments for ``prepare``, or None to leave the command line to typer."""
    if not arguments or arguments[0] not in COMMANDS:
        return None
    _, options, operand_parameter, several = COMMANDS[arguments[0]]
    values: dict[str, Any] = {}
    operands: list[str] = []
    words = iter(arguments[1:])
    for word in words:
        if word == "--":
            operands += words
        elif not word.startswith("-"):
            operands.append(word)
            if operand_parameter == "command":  # the options that follow are its own
                operands += words
        else:
            option, equals, text = word.partition("=")
            if option not in options:
                return None
            name, flag_or_parser = options[option]
            if isinstance(flag_or_parser, bool):
                if equals:
                    return None
                values[name] = flag_or_parser
                continue
            try:
                value = flag_or_parser(text if equals else next(words))
            except (StopIteration, ValueError):
                return None
            values[name] = [*values.get(name, ()), value] if name in _REPEATABLE else value

    if not operand_parameter:
        return None if operands else values
    if not operands or (operands[1:] and not several):
        return None
    return {**values, operand_parameter: operands if several else operands[0]}


def prepare(command: str, values: dict[str, Any]) -> Callable[[], int]:
    """Return the function that runs a parsed command. Raises BadOption."""
    function = f"prepare_{command}"
    module = __import__(f"swarmcache.{COMMANDS[command][0]}", fromlist=[function])
    run: Callable[[], int] = getattr(module, function)(**values)
    return run
