"""Help in sections, for a command with many options."""

from __future__ import annotations

from typing import Any

from swarmcache.engine.commands.usage import PlainUsage

_OTHERS = "Other options"


class GroupedOptions(PlainUsage):
    """Lists each option under its ``rich_help_panel``, which typer ignores in plain help.

    Arguments appear only in the usage line, under their ``metavar``.
    """

    # The types of the arguments are click's or typer's private ones, depending on its version.
    def format_options(self, ctx: Any, formatter: Any) -> None:
        sections: dict[str, list[tuple[str, str]]] = {}
        for parameter in self.get_params(ctx):
            row = parameter.get_help_record(ctx)
            if row is not None and parameter.param_type_name == "option":
                title = getattr(parameter, "rich_help_panel", None) or _OTHERS
                sections.setdefault(title, []).append(row)

        for title in sorted(sections, key=lambda title: title == _OTHERS):
            with formatter.section(title):
                formatter.write_dl(sections[title])
