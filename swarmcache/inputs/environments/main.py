"""The implementation of ``swarmcache env``."""

from __future__ import annotations

from collections.abc import Callable

from swarmcache.api import Client
from swarmcache.engine.client.answers import Answer, Progress
from swarmcache.engine.commands.get.main import directory_options, print_answers
from swarmcache.errors import NotCached, SourceUnreadable
from swarmcache.system.console import EXIT_FAILED, report

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from swarmcache.engine.client.daemon_client import AnyPath


def prepare_env(
    directory: str,
    *,
    strict: bool = False,
    timeout: float | None = None,
    max_stale: str | None = None,
    progress: bool = True,
    socket: AnyPath | None = None,
    config_file: AnyPath | None = None,
) -> Callable[[], int]:
    """Validate the options and return the function that runs the command. Raises BadOption."""
    options = directory_options(max_stale, None)
    max_stale_s = options.max_stale_s if options else None
    client = Client(socket, config_file)

    def answers(on_progress: Callable[[Progress], None] | None) -> list[Answer]:
        return [client.env(directory, timeout, on_progress, max_stale_s=max_stale_s)]

    def run() -> int:
        try:
            return print_answers(answers, strict=strict, progress=progress)
        except (NotCached, SourceUnreadable) as error:  # of an archive
            report(str(error))
            return EXIT_FAILED

    return run
