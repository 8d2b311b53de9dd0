"""Writes docs/reference/commands.md from the help texts: ``python -m tests.support.reference``."""

import inspect
from pathlib import Path

import typer

from swarmcache.commands.app import build_app

DOCS = Path(__file__).parents[2] / "docs"
HEAD = """# Commands

<!-- Generated from the help texts: python -m tests.support.reference -->

Results go to stdout and messages to stderr. For the cache commands, a PATH names a source or its
copy, and a directory selects all cached files below it. With `--json`, `status` and `doctor` print
one object, and the other commands one array with an element per line.
"""


def commands_page():
    group = typer.main.get_command(build_app())
    parts = [HEAD]
    for name, command in group.commands.items():
        arguments = [each for each in command.params if each.param_type_name == "argument"]
        names = [each.metavar or each.name.upper() for each in arguments]
        usage = " ".join(["swarmcache", name, "[OPTIONS]", *names])
        text = inspect.cleandoc(command.help).replace("\b\n", "")
        parts.append(f"## {name}\n\n    {usage}\n\n{text}\n")
        rows = [_row(each) for each in command.params if each.param_type_name == "option"]
        if rows:
            parts.append("| option | meaning |\n| --- | --- |\n" + "".join(rows))
    return "\n".join(parts)


def _row(option):
    flags = ", ".join(option.opts + option.secondary_opts)
    value = "" if option.is_flag else f" {option.metavar or option.name.upper()}"
    return f"| `{flags}{value}` | {option.help or ''} |\n"


if __name__ == "__main__":
    (DOCS / "reference/commands.md").write_text(commands_page())
