"""The options of ``swarmcache submit``."""

from __future__ import annotations

from typing import Annotated

import typer

from swarmcache.client.daemon_client import Client
from swarmcache.commands.options import ConfigOption, SocketOption

app = typer.Typer()


# Options after COMMAND belong to sbatch or qsub, with or without a preceding "--".
@app.command(context_settings={"allow_interspersed_args": False})
def submit(
    command: Annotated[list[str], typer.Argument(metavar="COMMAND...", show_default=False)],
    wait_for_best: Annotated[
        bool,
        typer.Option("--wait-for-best", help="Wait for the best node even if it is busy."),
    ] = False,
    prefetch: Annotated[
        bool,
        typer.Option(
            "--prefetch", help="List the files in the job's comment, for the Slurm prolog."
        ),
    ] = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Print the command instead of running it.")
    ] = False,
    socket: SocketOption = None,
    config_file: ConfigOption = None,
) -> None:
    """Submit a job, preferring the node that has its files.

    Runs COMMAND, which is an sbatch or qsub command line. A dry run of the job script, which skips
    the job's real commands (see docs/administration/schedulers.md), finds its calls of
    `swarmcache get` and `cf`. The node that holds the most bytes of those files and could start the
    job now is preferred. If there is none, the job is submitted unchanged and the reason goes to
    stderr. stdout and the exit code are those of COMMAND.
    """
    from swarmcache.commands.submit.submit import run_submit
    from swarmcache.errors import UsageError

    client = Client(socket, config_file)
    try:
        code = run_submit(
            command, client=client, wait=wait_for_best, prefetch=prefetch, dry_run=dry_run
        )
    except UsageError as error:
        raise typer.BadParameter(str(error), param_hint="COMMAND") from error
    raise typer.Exit(code)
