"""The options of ``run``, ``exec``, ``start`` and ``stop``. Add new ones to ``fast_parser`` too."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from swarmcache.engine.commands.options import (
    ExtractLimitOption,
    MaxStaleOption,
    PlainUsage,
    execute,
    timeout_option,
)
from swarmcache.run.commands.main import START_TIMEOUT_S, prepare_run, prepare_start, prepare_stop
from swarmcache.run.task.enter import prepare_exec

app = typer.Typer()

# The sections of ``--help``.
_INPUTS = "Inputs"
_CACHE = "The cache"
_NODES = "The nodes"
_OTHERS = "Other options"


def _input_option(metavar: str, text: str) -> Any:
    """A repeatable option in the section of the inputs."""
    return typer.Option(metavar=metavar, show_default=False, rich_help_panel=_INPUTS, help=text)


CommandArgument = Annotated[list[str], typer.Argument(metavar="-- COMMAND...", show_default=False)]
MountOption = Annotated[
    list[str] | None,
    _input_option(
        "PATH",
        "Mount a read-only copy of this file, directory or Python environment at its usual path.",
    ),
]
ExcludeOption = Annotated[
    list[str] | None,
    _input_option("GLOB", "Do not mount what matches. The job reads and writes the originals."),
]
EnvOption = Annotated[
    list[str] | None,
    _input_option("DIR", "Activate a copy of this venv or conda environment, which may be packed."),
]
DataOption = Annotated[
    list[str] | None,
    _input_option(
        "NAME=PATH",
        "Put the path of a copy into the variable NAME, and in place of {NAME} in COMMAND.",
    ),
]
ExtractOption = Annotated[
    list[str] | None,
    _input_option("NAME=ARCHIVE", "As --data, but unpack this tar or zip file."),
]
PrefetchOption = Annotated[
    list[str] | None,
    _input_option("PATH", 'Copy PATH to all nodes, for a later "swarmcache get PATH".'),
]
WritableOption = Annotated[
    list[str] | None,
    _input_option(
        "GLOB",
        "Let the job write what matches: the originals with --mount, and otherwise the copies.",
    ),
]
ShareOption = Annotated[
    str | None,
    typer.Option(
        metavar="NAME",
        rich_help_panel=_CACHE,
        help="Share transfers and copies with your other jobs that give this name.",
    ),
]
CacheDirOption = Annotated[
    list[str] | None,  # all but the last get a warning
    typer.Option(
        metavar="DIR",
        rich_help_panel=_CACHE,
        help="Put the cache below DIR. Default: the setting run.cache_dir, or else local scratch"
        " space.",
    ),
]
KeepCacheOption = Annotated[
    bool,
    typer.Option(
        "--keep-cache",
        rich_help_panel=_CACHE,
        help="Leave the copies for your next job with this option.",
    ),
]
EncryptOption = Annotated[
    bool | None,
    typer.Option(
        "--encrypt/--no-encrypt",
        rich_help_panel=_NODES,
        help="The job's own daemons encrypt their traffic unless you give --no-encrypt. With"
        " --encrypt, daemons that run already must require encryption too.",
    ),
]
HostsOption = Annotated[
    str | None,
    typer.Option(
        metavar="A,B",
        rich_help_panel=_NODES,
        help="Use these hosts, through ssh, instead of the job's nodes.",
    ),
]
InterfaceOption = Annotated[
    str | None,
    typer.Option(
        metavar="NAME",
        rich_help_panel=_NODES,
        help="Use this network interface, such as ib0.",
    ),
]
StartTimeoutOption = Annotated[
    float,
    timeout_option(
        "Stop waiting for a node that is silent or stuck for this long.", min_s=1, panel=_NODES
    ),
]
NoWaitOption = Annotated[
    bool,
    typer.Option(
        "--no-wait",
        help="Start COMMAND before the copies of --mount and --prefetch are complete. It still"
        " waits for the other inputs. This can slow the job.",
    ),
]
VerboseOption = Annotated[
    bool,
    typer.Option(
        "--verbose",
        help="Print how long each phase before COMMAND took.",
    ),
]


class _GroupedOptions(PlainUsage):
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


@app.command(cls=_GroupedOptions, context_settings={"allow_interspersed_args": False})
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
    encrypt: EncryptOption = None,
    hosts: HostsOption = None,
    cache_dir: CacheDirOption = None,
    keep_cache: KeepCacheOption = False,
    interface: InterfaceOption = None,
    start_timeout: StartTimeoutOption = START_TIMEOUT_S,
    verbose: VerboseOption = False,
) -> None:
    """Run a job with its data on the nodes' own disks.

    Copies the inputs to each node of the job, runs COMMAND, and removes the copies. It needs no
    root, and uses permanent daemons if there are any. A node that cannot cache a path reads the
    original. Under Slurm, call it in a batch script or after "salloc":

    \b
        swarmcache run --mount /nfs/corpus -- srun python train.py

    Repeat an option to name several inputs. --mount and --data also take hf://ORG/NAME, or a
    *.bundle file that lists paths. A mount of the working directory skips what you have changed in
    the last 30 days. Files written into a copy from --data or --extract are saved in a new
    directory at the end.

    s3://BUCKET/KEY works with --data, --extract and --prefetch.

    The exit code is COMMAND's. It is 1 if an input is unusable, --data could only give a writable
    original, --encrypt cannot be met, or written files cannot be saved. It is 4 if a result
    could not be copied to a mounted path and was saved instead. It is 2 for a usage error,
    126 if COMMAND cannot be executed, and 127 if it is not found. If a signal kills COMMAND, "run"
    cleans up and then dies of the same signal.
    """
    execute(prepare_run, locals())


@app.command("exec", context_settings={"allow_interspersed_args": False})
def exec_(command: CommandArgument) -> None:
    """Run a task that sees the copies of "run --mount".

    Put it in front of a task that ssh or another launcher starts, which would otherwise read the
    originals. Tasks of srun, "flux run", Open MPI and MPICH normally see the mounted copies without
    it. Outside a job with "run --mount", it just runs COMMAND.

    The exit code is COMMAND's, or 2: usage error, 126: COMMAND cannot be executed, 127: it was not
    found.
    """
    execute(prepare_exec, locals())


@app.command(cls=_GroupedOptions)
def start(
    prefetch: PrefetchOption = None,
    share: ShareOption = None,
    encrypt: EncryptOption = None,
    hosts: HostsOption = None,
    cache_dir: CacheDirOption = None,
    keep_cache: KeepCacheOption = False,
    interface: InterfaceOption = None,
    start_timeout: StartTimeoutOption = START_TIMEOUT_S,
) -> None:
    """Start a private swarm on the job's nodes.

    Later lines of the job script can then use "swarmcache get" and "swarmcache cp". The daemons end
    with "swarmcache stop" or with the job. If this node has a daemon already, none is started.

    Exit code 0: at least one node is ready. 1: none is, or --encrypt cannot be met. 2: usage error.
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
