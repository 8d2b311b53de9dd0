"""The advice for a command that needs a daemon, on a head that runs only the tracker."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from swarmcache.errors import ConfigError, DaemonUnavailable, ReasonCode


@contextmanager
def referring_to_nodes(config_file: Path | None) -> Iterator[None]:
    """On such a head, replace the remedy for a missing daemon."""
    try:
        yield
    except DaemonUnavailable as error:
        if error.reason_code != ReasonCode.NO_DAEMON or not _is_head_only(config_file):
            raise
        remedy = "this is the head; run the command on a node that has a daemon"
        raise DaemonUnavailable(
            error.problem, remedy=remedy, reason_code=error.reason_code
        ) from error


def _is_head_only(config_file: Path | None) -> bool:
    from swarmcache.engine.config.loading import load_for_client
    from swarmcache.engine.net.this_host import daemon_traces, is_head

    try:
        config = load_for_client(os.environ, config_file)
    except ConfigError:
        return False
    return is_head(config) and not daemon_traces(config)
