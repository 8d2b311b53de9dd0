"""Compares the running daemon's settings with the settings file."""

from __future__ import annotations

import os
from pathlib import Path

from swarmcache.engine.config import Config
from swarmcache.engine.config.running import differences
from swarmcache.engine.wire.status import Node
from swarmcache.errors import ConfigError
from swarmcache.tools.doctor.findings import Finding, Found, Note

RESTART = "restart the daemon, or undo the change"
RELOAD = "reload the daemon (systemctl reload swarmcache), or undo the change"


def check_running_settings(config: Config, node: Node, daemon_uid: int) -> Found:
    """Report the settings in which the running daemon differs from a settings file.

    That file is this command's or, if it has none, the one that the daemon has read.
    """
    running = node.get("settings")
    if running is None:
        what = "the daemon shows its settings only to root and its user, so they were not compared"
        yield Note(what, str(config.daemon.socket))
        return
    daemon_file = running["file"]
    file = (
        os.path.abspath(config.file) if config.file and os.path.isfile(config.file) else daemon_file
    )
    if file is None:
        return

    remedy = RESTART
    if daemon_file is None:
        remedy = "restart the daemon, which started without a settings file"
    elif os.path.realpath(daemon_file) != os.path.realpath(file):
        remedy = (
            f"the daemon reads {daemon_file}: give it and this command the same file (--config)"
        )

    try:
        found = list(differences(running, Path(file), os.environ, daemon_uid))
    except ConfigError as error:
        yield Note(f"the daemon's settings could not be compared: {error}", file)
        return
    for name, value, in_file, override in found:
        if override:
            yield Note(f"the daemon's {override} sets {name} to {value}, not {in_file}", file)
        else:
            is_reloaded = name.startswith("site.") and remedy == RESTART
            what = f"the daemon runs with {name} = {value}, the file gives {in_file}"
            yield Finding(what, file, RELOAD if is_reloaded else remedy)
