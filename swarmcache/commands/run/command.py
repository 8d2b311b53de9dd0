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
from swarmcache.commands.run.main import (
    START_TIMEOUT_S,
    prepare_run,
    prepare_start,
    prepare_stop,
)
from swarmcache.run.task.enter import prepare_exec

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
        help="Put the cache below DIR. Default: the setting run.cache_dir, or else the job's"
        " scratch directory, or else the local temporary directory with the most free"
        " space.",
    ),
]
PrefetchOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="PATH",
        show_default=False,
        help="Copy this file or directory to all nodes in advance, if it exists. To use the"
        ' copy, the job must call "swarmcache get PATH" and open the printed path. May be'
        " repeated.",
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
        help="Encrypt the traffic between the nodes. If the job uses daemons that are already"
        " running, fail unless their settings require encryption.",
    ),
]
KeepCacheOption = Annotated[
    bool,
    typer.Option(
        "--keep-cache",
        help="Leave the copies on the nodes after the job. Your next job reuses them if it"
        " also has this option.",
    ),
]
InterfaceOption = Annotated[
    str | None,
    typer.Option(
        metavar="NAME",
        help="The network interface between the nodes, such as ib0. Default: the setting"
        " run.interface, or else the fastest interface that connects them. With --share,"
        " the interface with the host name's address is used instead of the fastest.",
    ),
]
StartTimeoutOption = Annotated[
    float,
    timeout_option(
        "Stop waiting for a node that sends no message for this long. Once another node"
        " has all its copies, also stop waiting for a node that makes no progress for this"
        " long.",
        min_s=1,
    ),
]
MountOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="PATH",
        show_default=False,
        help="Cache this file, directory or Python environment, or the matches of this"
        " pattern, and mount the copy read-only at the original path. May be repeated.",
    ),
]
ExcludeOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="GLOB",
        show_default=False,
        help="Do not mount this path, or the matching files and directories: the job reads"
        " and writes their originals. They are normally not copied either, though some are,"
        " for example inside a Python package. May be repeated.",
    ),
]
WritableOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="GLOB",
        show_default=False,
        help="Let the job write this path or the matching files. With --mount it acts like"
        " --exclude, so writes change the originals. With --data and --extract, writes"
        " change only your copy on the node. May be repeated.",
    ),
]
NoWaitOption = Annotated[
    bool,
    typer.Option(
        "--no-wait",
        help="Start COMMAND without waiting for the copies, except those of --extract and"
        " --env. COMMAND reads each original until the copy is complete. These early reads"
        " bypass the slots that limit the file server's load, and can slow the job.",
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
        help="Cache this venv or conda environment, and activate the copy. DIR may be an"
        " archive, as from conda-pack.",
    ),
]
DataOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="NAME=PATH",
        show_default=False,
        help="Cache this file or directory. The path of the copy replaces {NAME} in COMMAND,"
        " and is in the environment variable NAME. May be repeated.",
    ),
]
ExtractOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="NAME=ARCHIVE",
        show_default=False,
        help="As --data, but unpack this tar or zip file. NAME gets the path of the unpacked"
        " directory.",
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
    copies the given paths to all nodes, and runs COMMAND. Then it stops those daemons and removes
    their copies. It needs no settings and no root. If the host where you call it has a permanent
    daemon, the job uses each node's permanent daemon instead, and the copies stay in their caches.

    With --mount, COMMAND and the tasks of srun use their usual paths, and new files go to the file
    server. With --data, --extract and --env, the copies have other paths, which are valid on every
    node. Files that the job writes into a copy from --data or --extract are saved at the end, in a
    new directory below the current one. A node that cannot cache a path reads the original.
    Problems are reported on stderr.

    Besides a file or directory, --mount and --data accept a Hugging Face model as hf://ORG/NAME, a
    *.bundle file with one path per line, or the common start of several file names, such as
    /nfs/hg38 for hg38.fa and hg38.dict.

    A job usually writes in its working directory. So if a --mount directory contains the working
    directory, run leaves your recent work unmounted: each top-level entry of the --mount directory
    in which you have changed something in the last 30 days. Giving --exclude or --writable turns
    this rule off.

    The exit code is normally COMMAND's. It is 2 for a usage error, 126 if COMMAND cannot be
    executed, and 127 if it was not found.

    Exit code 1 from run itself has three causes. A path of --data, --extract or --env is unusable,
    so COMMAND was not started. Or you gave --encrypt, but a daemon that is already running does not
    require encryption, so COMMAND was not started. Or COMMAND wrote files into a copy, and they
    could not be saved.
    """
    execute(prepare_run, locals())


@app.command("exec", context_settings={"allow_interspersed_args": False})
def exec_(command: CommandArgument) -> None:
    """Run a task that sees the copies of "run --mount".

    Put it in front of a task that ssh or another launcher starts, which would otherwise read the
    originals. Tasks of srun see the mounted copies without it. Outside a job with "run --mount", it
    just runs COMMAND.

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

    The daemons keep running in the background, so that later lines of the job script can use
    "swarmcache get" and "swarmcache cp". They end with "swarmcache stop" or with the job. If this
    node has a daemon already, none is started, but the paths of --prefetch are still copied.

    Exit code 0: at least one node is ready. 1: no node is ready, or you gave --encrypt but a daemon
    that is already running does not require encryption. 2: usage error.
    """
    execute(prepare_start, locals())


@app.command()
def stop() -> None:
    """Stop the swarm that "start" has started.

    In a job, it stops the swarm that this job has started from this host. Outside a job, it stops
    the swarm that you have started in this login session, or in a session that has since ended.

    Exit code 0, even if there is no swarm to stop.
    """
    raise typer.Exit(prepare_stop()())
