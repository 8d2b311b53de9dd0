"""Tells the daemon which files ``cp`` has written, so that no request gets a replaced one.

``directories/store/results.py`` is the other side.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from swarmcache.engine.client.cache_client import BATCH_MAX_BYTES
from swarmcache.engine.wire.local import (
    NoteResults,
    ResultFile,
    decode_result_answer,
    encode_request,
)
from swarmcache.errors import BadMessage, DaemonRefused, DaemonUnavailable
from swarmcache.writeback.replica import Written, send
from swarmcache.writeback.session import Run

NOT_REPORTED = "the daemon has not noted it, so --max-stale may still give an earlier version"
_NUMBERS_BYTES = 78  # of one file in a request, with the punctuation


def report(run: Run, results: Mapping[bytes, Written]) -> None:
    """Report published files, given by their real paths. Record a failure in their outcomes.

    Those that outdate one of the user's copies become ``is_to_be_cached``.
    """
    if run.fault:
        return

    files = [_described(path, file) for path, file in results.items() if file.digest is not None]
    outdating: list[ResultFile] = []
    try:
        for batch in _in_batches(files):
            outdating += _note(run, batch)
    except (DaemonUnavailable, DaemonRefused, BadMessage) as error:
        if isinstance(error, DaemonRefused):  # as on a full disk, where an offer can make room
            outdating = files
        for file in results.values():
            if file.is_new and not file.outcome.unsupervised:  # that has told of the daemon
                file.outcome.note(f"{NOT_REPORTED}: {error}")

    for result in outdating:
        if run.register and result.size_bytes:  # an empty file has no replica
            results[result.path].is_to_be_cached = True


def _described(path: bytes, file: Written) -> ResultFile:
    status = file.status
    return ResultFile(path, status.st_size, status.st_mtime_ns, status.st_ctime_ns, file.is_new)


def _note(run: Run, files: list[ResultFile]) -> list[ResultFile]:
    """Send one request, and return the files that outdate a copy."""
    answers = send(run, encode_request(NoteResults(files)), decode_result_answer)
    indexes = {index for answer in answers for index in answer.indexes}
    return [file for index, file in enumerate(files) if index in indexes]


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
