"""Tells the daemon which files ``cp`` has written, so that no request gets a replaced one.

Its answer says which results outdate one of the user's copies, and so must be cached. A copy of a
directory gains all results of a command, or none. It would otherwise show a new ``latest``, or the
weights of a checkpoint, without the small files that belong to them.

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


class Reports:
    """The reports of one command, for one thread."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._lacking: list[Written] = []  # in copies of directories, while those gain no result
        self._has_directory_gained = False

    def report(self, results: Mapping[bytes, Written]) -> list[Written]:
        """Report published files, given by their real paths. Record a failure in their outcomes.

        Returns the files that have become ``is_to_be_cached``, also those of earlier reports.
        """
        if self._run.fault:
            return []

        replacing, lacking = self._outdating(results)
        wanted = self._want(replacing)
        self._lacking += lacking
        self._has_directory_gained |= any(file.is_to_be_cached for file in lacking)
        if self._has_directory_gained:
            wanted += self._want(self._lacking)
            self._lacking = []
        return wanted

    def _want(self, files: list[Written]) -> list[Written]:
        """Make files ``is_to_be_cached``, and return those that were not. No empty file can be."""
        if not self._run.register:
            return []

        wanted = [file for file in files if file.status.st_size and not file.is_to_be_cached]
        for file in wanted:
            file.is_to_be_cached = True
        return wanted

    def _outdating(self, results: Mapping[bytes, Written]) -> tuple[list[Written], list[Written]]:
        """The results that replace a copy of a file, and those that a copy of a directory lacks."""
        copied = {path: file for path, file in results.items() if file.digest is not None}
        replacing: set[bytes] = set()
        lacking: set[bytes] = set()
        try:
            for batch in _in_batches([_described(*item) for item in copied.items()]):
                request = encode_request(NoteResults(batch))
                for answer in send(self._run, request, decode_result_answer):
                    replacing |= _paths_at(answer.files, batch)
                    lacking |= _paths_at(answer.directories, batch)
        except (DaemonUnavailable, DaemonRefused, BadMessage) as error:
            if isinstance(error, DaemonRefused):  # as on a full disk, where an offer can make room
                replacing = set(copied)
            for file in copied.values():
                if file.is_new and not file.outcome.unsupervised:  # that has told of the daemon
                    file.outcome.note(f"{NOT_REPORTED}: {error}")

        return (
            [file for path, file in copied.items() if path in replacing],
            [file for path, file in copied.items() if path in lacking],
        )


def _described(path: bytes, file: Written) -> ResultFile:
    status = file.status
    return ResultFile(path, status.st_size, status.st_mtime_ns, status.st_ctime_ns, file.is_new)


def _paths_at(indexes: list[int], batch: list[ResultFile]) -> set[bytes]:
    """Raises BadMessage."""
    try:
        return {batch[index].path for index in indexes}
    except IndexError:
        raise BadMessage("the daemon's reply names a result that was not reported") from None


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
