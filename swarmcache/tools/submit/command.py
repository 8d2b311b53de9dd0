"""The options of ``swarmcache submit``."""

from __future__ import annotations

from typing import Annotated

import typer

from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.engine.commands.options import ConfigOption, SocketOption

app = typer.Typer()


# Options after COMMAND belong to sbatch or qsub, with or without a preceding "--".
@app.command(context_settings={"allow_interspersed_args": False})
def submit(
    command: Annotated[list[str], typer.Argument(metavar="COMMAND...", show_default=False)],
    wait_for_best: Annotated[
        bool,
        typer.Option(
            "--wait-for-best",
            help="Queue the job for the node that has the most of its data, even if that node is"
            " busy.",
        ),
    ] = False,
    prefetch: Annotated[
        bool,
        typer.Option(
            "--prefetch",
            help="List the job's files in its Slurm comment. If the site has installed"
            " swarmcache's prolog, the prolog copies them to the job's nodes.",
        ),
    ] = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Print the command instead of running it.")
    ] = False,
    socket: SocketOption = None,
    config_file: ConfigOption = None,
) -> None:
    """Submit a job, preferring the node that has its files.

    Runs COMMAND, which is an sbatch or qsub command line. stdout and the exit code are those of
    COMMAND.

    To learn which files the job needs, it first makes a dry run of the job script. This skips the
    job's real commands, and records the paths that the script passes to `swarmcache get`, `env`
    or CacheManager's `cf`, and the inputs of `swarmcache run` and `start`, such as those of --mount
    (see docs/administration/schedulers.md).

    Of the nodes that could start the job now, it prefers the one that has cached the most bytes of
    those files. If there is no such node, the job is submitted unchanged and the reason goes to
    stderr.
    """
    from swarmcache.errors import UsageError
    from swarmcache.tools.submit.submit import run_submit

    client = BaseClient(socket, config_file)
    try:
        code = run_submit(
            command, client=client, wait=wait_for_best, prefetch=prefetch, dry_run=dry_run
        )
    except UsageError as error:
        raise typer.BadParameter(str(error), param_hint="COMMAND") from error
    raise typer.Exit(code)
