"""The options of ``run``, ``exec``, ``start`` and ``stop``. Add new ones to ``fast_parser`` too."""

from __future__ import annotations

from typing import Annotated

import typer

from swarmcache.commands.options import (
    ExtractLimitOption,
    MaxStaleOption,
    execute,
    timeout_option,
)
from swarmcache.commands.run.coordinator.main import (
    START_TIMEOUT_S,
    prepare_run,
    prepare_start,
    prepare_stop,
)
from swarmcache.commands.run.task.enter import prepare_exec

app = typer.Typer()

CommandArgument = Annotated[list[str], typer.Argument(metavar="-- COMMAND...", show_default=False)]
HostsOption = Annotated[
    str | None,
    typer.Option(metavar="A,B", help="Use these hosts, through ssh, instead of the job's nodes."),
]
CacheDirOption = Annotated[
    str | None,
    typer.Option(
        metavar="DIR",
        help="Put the cache below DIR. Default: run.cache_dir, the job's scratch directory, or the"
        " usual local one with the most room.",
    ),
]
PrefetchOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="PATH",
        show_default=False,
        help="First copy this file or directory to all nodes, if it exists. May be repeated.",
    ),
]
ShareOption = Annotated[
    str | None,
    typer.Option(
        metavar="NAME",
        help="Form one swarm with your other jobs that give this name, such as the tasks of an"
        " array. Together they read each file once.",
    ),
]
EncryptOption = Annotated[
    bool,
    typer.Option(
        "--encrypt",
        help="Encrypt the traffic between the nodes. A daemon that is running already must require"
        " that.",
    ),
]
KeepCacheOption = Annotated[
    bool, typer.Option("--keep-cache", help="Keep the cache for your next job with this option.")
]
InterfaceOption = Annotated[
    str | None,
    typer.Option(
        metavar="NAME",
        help="The network interface between the nodes, such as ib0. Default: the fastest that"
        " connects them; with --share, run.interface or that of the host name.",
    ),
]
StartTimeoutOption = Annotated[
    float, timeout_option("Stop waiting for a node that is silent so long.", min_s=1)
]
MountOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="PATH",
        show_default=False,
        help="Cache this file, directory, Python environment, prefix, pattern, bundle or hf://"
        " name, and mount the copy read-only at the original path. In a directory that contains the"
        " current one, your recent work stays the original unless you give --exclude or --writable."
        " May be repeated.",
    ),
]
ExcludeOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="GLOB",
        show_default=False,
        help="Leave this path, or the matching files and directories, out of --mount. They are not"
        " copied, and the job reads and writes the originals. May be repeated.",
    ),
]
WritableOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="GLOB",
        show_default=False,
        help="Let the job write this path or the matching files. With --mount this is --exclude:"
        " writes change the originals. With --data and --extract they change private copies. May be"
        " repeated.",
    ),
]
NoWaitOption = Annotated[
    bool,
    typer.Option(
        "--no-wait",
        help="Start COMMAND on the originals, and switch to each copy when it is complete. Only"
        " --extract and --env are waited for.",
    ),
]
VerboseOption = Annotated[
    bool,
    typer.Option(
        "--verbose", help="Print how long each phase before COMMAND took: start, scan, copy, mount."
    ),
]
EnvOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="DIR",
        show_default=False,
        help="Cache this venv or conda environment, which may be packed, and activate the copy.",
    ),
]
DataOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="NAME=PATH",
        show_default=False,
        help="Cache this file, directory, prefix of files or hf:// name. The path of the copy"
        " replaces {NAME} in COMMAND, and is in the variable NAME. May be repeated.",
    ),
]
ExtractOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="NAME=ARCHIVE",
        show_default=False,
        help="As --data, but unpack this tar or zip file and pass on the directory.",
    ),
]


@app.command(context_settings={"allow_interspersed_args": False})
def run(
    command: CommandArgument,
    mount: MountOption = None,
    exclude: ExcludeOption = None,
    env: EnvOption = None,
    data: DataOption = None,
    extract: ExtractOption = None,
    prefetch: PrefetchOption = None,
    no_wait: NoWaitOption = False,
    max_stale: MaxStaleOption = None,
    writable: WritableOption = None,
    extract_limit: ExtractLimitOption = None,
    share: ShareOption = None,
    encrypt: EncryptOption = False,
    hosts: HostsOption = None,
    cache_dir: CacheDirOption = None,
    keep_cache: KeepCacheOption = False,
    interface: InterfaceOption = None,
    start_timeout: StartTimeoutOption = START_TIMEOUT_S,
    verbose: VerboseOption = False,
) -> None:
    """Run a job with its data on the nodes' own disks.

    Starts a daemon on each node of the Slurm, PBS, Grid Engine or LSF job, or else on this machine,
    copies the given paths to all nodes, runs COMMAND and removes everything. It needs no settings
    and no root. If this node has a daemon already, that one is used.

    With --mount, COMMAND and the tasks of srun use their usual paths, and new files go to the file
    server. With --data, --extract and --env they get other paths, which are valid on every node;
    files that they write there are saved in a new directory below the current one. A node that
    cannot cache a path reads the original. Problems are reported on stderr.

    The exit code is COMMAND's, or 1: --data, --extract or --env is unusable or --encrypt cannot
    be met, so COMMAND was not started, or files that it wrote could not be saved,
    2: usage error, 126: COMMAND cannot be executed, 127: it was not found.
    """
    execute(prepare_run, locals())


@app.command("exec", context_settings={"allow_interspersed_args": False})
def exec_(command: CommandArgument) -> None:
    """Run a task that sees the copies of "run --mount".

    For tasks that ssh or another launcher starts; those of srun see them anyway. Outside such a
    job it just runs COMMAND.

    The exit code is COMMAND's, or 2: usage error, 126: COMMAND cannot be executed, 127: it was not
    found.
    """
    execute(prepare_exec, locals())


@app.command()
def start(
    prefetch: PrefetchOption = None,
    share: ShareOption = None,
    encrypt: EncryptOption = False,
    hosts: HostsOption = None,
    cache_dir: CacheDirOption = None,
    keep_cache: KeepCacheOption = False,
    interface: InterfaceOption = None,
    start_timeout: StartTimeoutOption = START_TIMEOUT_S,
) -> None:
    """Start a private swarm on the job's nodes.

    It serves the following commands, until "stop" or the end of the job. If a daemon is running
    already, only --prefetch has an effect.

    Exit code 0: at least one node is ready. 1: none is, or --encrypt cannot be met.
    2: usage error.
    """
    execute(prepare_start, locals())


@app.command()
def stop() -> None:
    """Stop the swarm that "start" has started.

    That is the swarm of this job on this host. Outside a job, it is the swarm of this session, or
    of one that has ended.

    Exit code 0, also if there is none.
    """
    raise typer.Exit(prepare_stop()())
