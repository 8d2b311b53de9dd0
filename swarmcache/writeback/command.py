"""The options of ``swarmcache cp`` for typer. Add each new one to ``fast_parser.CP`` too."""

from __future__ import annotations

from typing import Annotated

import typer

from swarmcache.engine.commands.options import (
    BundleOption,
    ConfigOption,
    ProgressOption,
    SocketOption,
    execute,
    timeout_option,
)
from swarmcache.writeback.main import prepare_cp

app = typer.Typer()


@app.command()
def cp(
    paths: Annotated[list[str], typer.Argument(metavar="SRC... DST", show_default=False)],
    recursive: Annotated[
        bool, typer.Option("--recursive", "-r", help="Copy directories recursively.")
    ] = False,
    update: Annotated[
        bool,
        typer.Option(
            "--update",
            "-u",
            help="Skip a file whose destination is newer, or has the same mtime and size."
            " Use it for periodic syncs.",
        ),
    ] = False,
    bundle: BundleOption = None,
    register: Annotated[
        bool,
        typer.Option("--register/--no-register", help="Cache large results, and renew copies."),
    ] = True,
    timeout: Annotated[
        float | None,
        timeout_option("Time limit for all SRCs together. Unfinished copies are cancelled."),
    ] = None,
    progress: ProgressOption = True,
    socket: SocketOption = None,
    config_file: ConfigOption = None,
) -> None:
    """Copy files to a file server, within its slot limit.

    DST is a file, or a directory that receives each SRC under its own name. If SRC is a bundle, a
    *.bundle file with one path per line, the files that it lists are copied. With -r, SRC may be a
    directory; symbolic links in it stay links, and swarmcache's own cache is left out. A link
    never replaces the file that it leads to.

    Each file is copied atomically: it is written to a temporary file next to DST, synced, checked
    and renamed into place, with the mode and modification time of SRC. A file is also cached on
    this node, without a second transfer, if it is above 256 KiB, or if it changes a copy that you
    have there. If the daemon or tracker is unavailable, the file is still copied, with a notice.

    With -r, the data is first written under hidden names. Each new directory then appears at once
    with its content. Files that go into existing directories follow, oldest first, so that a file
    such as "latest" arrives after the checkpoint that it names. If a job is still saving a
    checkpoint, the finished ones appear without waiting for it.

    Exit code 0: all files were copied. 2: usage error. 4: a file was not copied; it is named on
    stderr and its destination is unchanged. Without -r, the other files are still copied. With -r,
    files that may form one checkpoint with the failed file are held back too, and named on stderr.
    """
    execute(prepare_cp, locals())
