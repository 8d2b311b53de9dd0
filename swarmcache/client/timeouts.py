"""The answers of a call that was abandoned at its timeout. Nothing here touches a file server."""

from __future__ import annotations

from swarmcache.client.calls.names import absolute
from swarmcache.client.calls.threads import CLEANUP_S, GRACE_S, Call, TimedOut, stream
from swarmcache.client.files.exchanges import Answer

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterable, Sequence

    from swarmcache.client.calls.threads import Report
    from swarmcache.client.connection.local_socket import Connections


def answers_in_time(
    connections: Connections,
    produce: Callable[[Report | None], Iterable[Answer]],
    paths: Sequence[bytes],
    timeout_s: float | None,
    on_progress: Report | None,
) -> Generator[Answer, None, None]:
    """``stream`` for one answer per path. Those that are late are the original paths."""
    on_slow = connections.report_slow_file_server
    answers, done = stream(produce, paths, timeout_s, on_progress, on_slow=on_slow), 0
    try:
        for answer in answers:
            done += 1
            yield answer
    except TimedOut as error:
        yield from originals(connections, paths[done:], error)
    finally:
        answers.close()


def originals(connections: Connections, paths: Sequence[bytes], error: TimedOut) -> list[Answer]:
    """Fall back to these paths, unresolved, and have the daemon count that."""

    def report(_: object) -> tuple[()]:
        connections.report_fallbacks([error.reason_code] * len(paths))
        return ()

    # In a thread, because the settings that name the socket may be on the hung mount too.
    try:  # noqa: SIM105 (a hit does not import contextlib)
        list(Call().results(report, -GRACE_S, None, CLEANUP_S))
    except TimedOut:
        pass
    return [
        Answer(path, absolute(path), reason=str(error), reason_code=error.reason_code)
        for path in paths
    ]
