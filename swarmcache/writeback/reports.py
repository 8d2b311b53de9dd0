"""Tells the daemon which files ``cp`` has written, so that no request gets a replaced one.

``directories/store/results.py`` is the other side.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from swarmcache.engine.client.cache_client import BATCH_MAX_BYTES
from swarmcache.engine.wire.local import NoteResults, ResultFile
from swarmcache.errors import BadMessage, DaemonRefused, DaemonUnavailable
from swarmcache.writeback.replica import Written, send
from swarmcache.writeback.session import Run

NOT_REPORTED = "the daemon has not noted it, so --max-stale may still give an earlier version"
_NUMBERS_BYTES = 72  # of one file in a request, with the punctuation


def report(run: Run, results: Mapping[bytes, Written]) -> None:
    """Report published files, given by their real paths. Record a failure in their outcomes."""
    if run.fault:
        return

    files = [
        ResultFile(path, file.status.st_size, file.status.st_mtime_ns, file.status.st_ctime_ns)
        for path, file in results.items()
        if file.digest is not None
    ]
    try:
        for batch in _in_batches(files):
            send(run, NoteResults(batch))
    except (DaemonUnavailable, DaemonRefused, BadMessage) as error:
        for file in results.values():
            if file.is_new and not file.outcome.unsupervised:  # that has told of the daemon
                file.outcome.note(f"{NOT_REPORTED}: {error}")


def _in_batches(files: list[ResultFile]) -> Iterator[list[ResultFile]]:
    """Split files into lists that fit into one request."""
    batch: list[ResultFile] = []
    batch_bytes = 0
    for file in files:
        file_bytes = len(file.path) + _NUMBERS_BYTES
        if batch and batch_bytes + file_bytes > BATCH_MAX_BYTES:
            yield batch
            batch, batch_bytes = [], 0
        batch.append(file)
        batch_bytes += file_bytes
    if batch:
        yield batch
