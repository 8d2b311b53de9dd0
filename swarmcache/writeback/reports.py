"""Tells the daemon which files ``cp`` has written, so that no request gets a replaced one.

Its answer says which results outdate one of the user's copies, and so must be cached. A copy of a
directory gains the small new files too. It would otherwise show a new ``latest``, or the weights of
a checkpoint, without the small files that belong to them. Only a tree that would not change such a
copy otherwise stays out of it, as a whole: it may have thousands of files.

``store/cache_directory/results.py`` is the other side.
"""

from __future__ import annotations

from collections.abc import Mapping

from swarmcache.engine.client.cache_client import batches_of_paths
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


def report(run: Run, results: Mapping[bytes, Written], *, is_tree: bool = False) -> None:
    """Report published files, given by their real paths. Record a failure in their outcomes.

    Those that outdate a copy become ``is_to_be_cached``. ``is_tree``: they are all of a ``cp -r``.
    """
    if run.fault:
        return

    replacing, lacking = _outdating(run, results)
    if run.register:
        _have_cached(replacing)
        if not is_tree or any(file.is_to_be_cached for file in lacking):
            _have_cached(lacking)


def _have_cached(files: list[Written]) -> None:
    for file in files:
        if file.status.st_size:  # an empty file has no replica
            file.is_to_be_cached = True


def _outdating(run: Run, results: Mapping[bytes, Written]) -> tuple[list[Written], list[Written]]:
    """The results that replace a copy of a file, and those that a copy of a directory lacks."""
    copied = {path: file for path, file in results.items() if file.digest is not None}
    if not copied:
        return [], []

    replacing: set[bytes] = set()
    lacking: set[bytes] = set()
    try:
        for batch in batches_of_paths(copied, _NUMBERS_BYTES):
            request = encode_request(NoteResults([_described(it, copied[it]) for it in batch]))
            for answer in send(run, request, decode_result_answer):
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


def _paths_at(indexes: list[int], batch: list[bytes]) -> set[bytes]:
    """Raises BadMessage."""
    try:
        return {batch[index] for index in indexes}
    except IndexError:
        raise BadMessage("the daemon's reply names a result that was not reported") from None
