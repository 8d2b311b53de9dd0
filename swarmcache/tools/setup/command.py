"""The options of ``swarmcache setup``."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

import typer

from swarmcache.engine.terminal.output import printing

app = typer.Typer()

AdvertiseOption = Annotated[
    str,
    typer.Option(
        "--advertise",
        metavar="HOST",
        help="The name or address at which other machines reach this one. %H stands for the"
        " host name, as in %H-ib.",
    ),
]
PortOption = Annotated[
    int | None,
    typer.Option(
        "--port",
        metavar="PORT",
        help="With --head: the tracker's port. Daemons use the next two ports. Default: 7380 for"
        " root, and for other users a port derived from the uid.",
    ),
]
MetricsOption = Annotated[
    str | None,
    typer.Option(
        "--metrics",
        metavar="HOST:PORT",
        help="With --head: the address of the dashboard and the metrics, or none. Default: a"
        " port on loopback.",
    ),
]
RootOption = Annotated[
    Path | None,
    typer.Option(
        "--root",
        metavar="DIR",
        help="Write the files of a system installation below DIR, for a node image.",
    ),
]
CommandOption = Annotated[
    Path | None,
    typer.Option(
        "--command",
        metavar="PATH",
        help="The swarmcache executable that the units run. Default: the real path of the"
        " one that you are running.",
    ),
]


@app.command()
def setup(
    head: Annotated[
        bool, typer.Option("--head", help="Set up the head node, which runs the tracker.")
    ] = False,
    join: Annotated[
        str | None,
        typer.Option("--join", metavar="HEAD[:PORT]", help="Set up a node of this head's cluster."),
    ] = None,
    node: Annotated[
        bool, typer.Option("--node", help="With --head: also run a daemon, for jobs on the head.")
    ] = False,
    cache_dir: Annotated[
        list[Path] | None,
        typer.Option(
            "--cache-dir", metavar="DIR", help="The cache directory. Repeat it for each disk."
        ),
    ] = None,
    advertise: AdvertiseOption = "%H",
    port: PortOption = None,
    metrics: MetricsOption = None,
    root: RootOption = None,
    command: CommandOption = None,
    force: Annotated[
        bool,
        typer.Option(
            "--force",
            help="Replace conflicting settings and units, and keep each as NAME.bak. A secret is"
            " never replaced.",
        ),
    ] = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Show the files instead of writing them.")
    ] = False,
) -> None:
    """Set up this machine as a cluster's head or node.

    Writes the settings file and the systemd units. On the head node it also creates the secret with
    which the nodes authenticate each other. Called by root, it sets up system services; called by
    another user, it sets up services for that user alone. It starts nothing, and prints the
    remaining steps.

    Existing settings are kept if they agree with the options. If an existing settings file or unit
    conflicts with the options, nothing is written and the exit code is 1.
    """
    if head == (join is not None):
        raise typer.BadParameter("give exactly one of them", param_hint="--head, --join")
    for option, given in (("--node", node or None), ("--port", port), ("--metrics", metrics)):
        if given is not None and not head:
            raise typer.BadParameter("requires --head", param_hint=option)
    from swarmcache.tools.setup.machine import Machine
    from swarmcache.tools.setup.plan import make_plan, report_lines
    from swarmcache.tools.setup.settings import Request

    machine = Machine.detect(os.environ, root, command)
    request = Request(join, node or not head, advertise, port, tuple(cache_dir or ()), metrics)
    plan = make_plan(machine, request, force=force)
    if not dry_run:
        plan.write()
    with printing():
        print("\n".join(report_lines(plan, dry_run=dry_run)))
