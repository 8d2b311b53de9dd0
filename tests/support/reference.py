"""Writes the generated pages of docs/reference: ``python -m tests.support.reference``."""

import inspect
from pathlib import Path

import typer

from swarmcache.engine.commands.app import build_app
from tests.support.json_reference import json_page
from tests.support.metrics_reference import metrics_page
from tests.support.settings_reference import settings_page

DOCS = Path(__file__).parents[2] / "docs"
HEAD = """# Commands

<!-- Generated from the help texts: python -m tests.support.reference -->

Results go to stdout and messages to stderr. For `ls`, `rm`, `pin`, `unpin` and `verify`, a PATH
names an original or its copy, and a directory selects all cached files below it. The output of
`--json` is described in docs/reference/json.md. Common options follow the last command.
"""
# Described once, at the end of the page.
COMMON = (
    "--bundle",
    "--progress",
    "--max-stale",
    "--extract-limit",
    "--json",
    "--socket",
    "--config",
)
TABLE = "| option | meaning |\n| --- | --- |\n"


def commands_page():
    group = typer.main.get_command(build_app())
    parts, common = [HEAD], {}
    for name, command in group.commands.items():
        usage = " ".join(["swarmcache", name, *command.collect_usage_pieces(None)])
        text = inspect.cleandoc(command.help).replace("\b\n", "")
        parts.append(f"## {name}\n\n    {usage}\n\n{text}\n")
        rows, shared = [], []
        for option in (each for each in command.params if each.param_type_name == "option"):
            flag, row = option.opts[0], _row(option)
            if flag in COMMON and common.setdefault(flag, row) == row:
                shared.append(f"`{flag}`")
            else:
                rows.append(row)
        if name == "run":
            rows_of_run = set(rows)
        if name == "start" and rows_of_run.issuperset(rows):
            flags = ", ".join(f"`{each.opts[0]}`" for each in command.params)
            parts.append(f"It takes these options of `run`: {flags}.\n")
        elif rows:
            parts.append(TABLE + "".join(rows))
        if shared:
            parts.append(f"Common options: {', '.join(shared)}.\n")
    parts.append(f"## Common options\n\n{TABLE}{''.join(common.values())}")
    return "\n".join(parts)


def _row(option):
    flags = ", ".join(option.opts + option.secondary_opts)
    value = "" if option.is_flag else f" {option.metavar or option.name.upper()}"
    return f"| `{flags}{value}` | {option.help or ''} |\n"


PAGES = {
    "commands.md": commands_page,
    "json.md": json_page,
    "metrics.md": metrics_page,
    "settings.md": settings_page,
}

if __name__ == "__main__":
    for file_name, make_page in PAGES.items():
        (DOCS / "reference" / file_name).write_text(make_page())
