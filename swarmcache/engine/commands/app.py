"""The typer application: finds a command's module, runs it and maps errors to exit codes."""

from __future__ import annotations

from importlib import import_module
from typing import Annotated, Any

import typer
from typer.core import TyperCommand, TyperGroup

from swarmcache.engine.commands.options import PlainUsage
from swarmcache.errors import SwarmcacheError
from swarmcache.system.console import fail

# The commands of each module, in the order of the manual. Each module has a typer ``app``.
COMMANDS = {
    "run.commands.command": ("run", "exec", "start", "stop"),
    "engine.commands.get.command": ("get",),
    "inputs.environments.command": ("env",),
    "writeback.command": ("cp",),
    "tools.prefetch.command": ("prefetch",),
    "tools.cache.local": ("ls", "rm", "pin", "unpin", "verify"),
    "locating.command": ("locate", "hosts", "path"),
    "tools.cache.cluster": ("replicas", "forget"),
    "tools.status.command": ("status",),
    "tools.setup.command": ("setup",),
    "tools.doctor.command": ("doctor",),
    "tools.monitoring.command": ("monitoring",),
    "tools.config": ("config",),
    "tools.submit.command": ("submit",),
    "tools.cf.command": ("cf", "install-cf"),
    "tools.servers.command": ("daemon", "tracker"),
    "tools.demo.command": ("demo",),
}
# The sections of ``--help``.
GROUPS = {
    "In a job": ("run", "get", "env", "cp"),
    "More for jobs": ("exec", "start", "stop", "submit", "prefetch", "status", "doctor", "demo"),
    "The cache": ("ls", "rm", "pin", "unpin", "verify", "path", "locate", "hosts"),
    "For admins": ("setup", "config", "daemon", "tracker", "monitoring", "replicas", "forget"),
    "CacheManager": ("cf", "install-cf"),
}


class _GroupedCommands(TyperGroup):
    """Lists the commands in ``GROUPS``. A long summary is wrapped instead of cut off."""

    # The types of the arguments are click's or typer's private ones, depending on its version.
    def format_commands(self, ctx: Any, formatter: Any) -> None:
        width = max(map(len, self.commands))
        for title, names in GROUPS.items():
            rows = [(name.ljust(width), _summary(self.commands[name].help)) for name in names]
            with formatter.section(title):
                formatter.write_dl(rows)


def _summary(text: str | None) -> str:
    return " ".join((text or "").partition("\n\n")[0].split())


def build_app(command: str | None = None) -> typer.Typer:
    """Build the application. For a known ``command``, import only its module, to start faster."""
    app = typer.Typer(
        name="swarmcache",
        cls=_GroupedCommands,
        add_completion=False,
        no_args_is_help=True,
        pretty_exceptions_enable=False,
        rich_markup_mode=None,
        context_settings={"help_option_names": ["-h", "--help"]},
    )
    app.callback()(_global_options)
    needed = [module for module, commands in COMMANDS.items() if command in commands]
    for module in needed or COMMANDS:
        app.add_typer(_commands_of(module))
    return app


def _commands_of(module: str) -> typer.Typer:
    """The ``app`` of a module, in which ``PlainUsage`` replaces typer's default class."""
    commands: typer.Typer = import_module(f"swarmcache.{module}").app
    for command in commands.registered_commands:
        if command.cls is TyperCommand:
            command.cls = PlainUsage
    return commands


def run(arguments: list[str], app: typer.Typer | None = None) -> int:
    """Run a command line and return its exit code. ``app`` defaults to a newly built one."""
    app = app or build_app(*arguments[:1])
    try:
        app(arguments, prog_name="swarmcache")
    except SystemExit as end:
        return end.code if isinstance(end.code, int) else int(end.code is not None)
    except SwarmcacheError as error:
        return fail(error)
    return 0


def _show_version(wanted: bool) -> None:
    if wanted:
        from swarmcache.engine.terminal.output import printing
        from swarmcache.system.version import version_line

        with printing():
            print(version_line())
        raise typer.Exit


def _global_options(
    _version: Annotated[
        bool,
        typer.Option("--version", is_eager=True, callback=_show_version, help="Show the version."),
    ] = False,
) -> None:
    """Peer-to-peer file cache: gives a job the path of a copy on the node's local disk.

    To use it without an admin, put "swarmcache run" in front of a job's command.
    """
