"""``get --extract``: finds the unpacked copy of an archive. ``extraction.py`` makes a missing one.

A hit must be fast, so this file has light imports.
"""

from __future__ import annotations

import os
import time
from itertools import chain

from swarmcache.engine.client.answers import Answer
from swarmcache.engine.client.files.exchanges import ATTEMPTS_MAX
from swarmcache.engine.client.files.source import give_up_copies, is_denied, open_source
from swarmcache.engine.client.local_socket import (
    REPLY_MAX_BYTES,
    parse_answer,
    path_of,
    reason_of,
    request_line,
)
from swarmcache.engine.client.single_name import resolve_single
from swarmcache.engine.client.threads import TimedOut, call
from swarmcache.errors import NotCached, SourceChanged, SourceUnreadable, SwarmcacheError
from swarmcache.inputs.archives.variants import SHARED, NoArchive, Variant
from swarmcache.system.lazy_imports import IMPORTING

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from swarmcache.engine.client.answers import OnProgress
    from swarmcache.engine.client.files.source import Source
    from swarmcache.engine.client.request import Request

_COUNT_MAX = 1 << 62  # of the local protocol; FUSE may report any ctime


def get_extracted(request: Request, limit_bytes: int | None, variant: Variant = SHARED) -> Answer:
    """Return the directory with one archive's content. Raises SourceUnreadable, NotCached."""
    try:
        return extract_archive(request, limit_bytes, variant)
    except (SourceUnreadable, NotCached) as error:
        raise type(error)(f"{os.fsdecode(request.paths[0])!r}: {error}") from error


def extract_archive(request: Request, limit_bytes: int | None, variant: Variant) -> Answer:
    """``get_extracted`` for a caller that names the archive in its own message."""
    request = resolve_single(request)

    def extract(report: OnProgress) -> Answer:
        return _find_or_extract(request.replace(on_progress=report), limit_bytes, variant)

    try:
        return call(extract, request.paths, request.left_s(), request.on_progress)
    except TimedOut as error:
        raise NotCached(f"cannot extract it: {error}") from error


def _find_or_extract(request: Request, limit_bytes: int | None, variant: Variant) -> Answer:
    """Ask the daemon for the extraction, and make it if it is missing.

    The attempt is repeated if the archive changes, if another job's daemon takes over, or if a
    restarted daemon has removed the unfinished directory.
    """
    (asked,) = request.paths

    def attempt(source: Source) -> Answer:
        name = variant.name(source)
        line = request_line(
            "open_private",
            name=name,
            size_bytes=source.size_bytes,
            source=source.real_path,
            changed_ns=min(max(0, source.changed_ns), _COUNT_MAX),
        )
        connection, _ = request.connections.send(line)
        try:
            lines = connection.lines(REPLY_MAX_BYTES)
            first = next(lines)
            reply = parse_answer(first)
            path = path_of(reply["path"]) if reply.get("complete") is True else None
            if path is not None and os.access(path, os.R_OK | os.X_OK):
                return Answer(asked, path, cached=True, hit=True)
            with IMPORTING:
                from swarmcache.inputs.archives.extraction import Extraction

            extraction = Extraction(request, source, limit_bytes, variant)
            return extraction.run(connection, name, chain([first], lines))
        finally:
            connection.close()

    reason = ""
    for _ in range(ATTEMPTS_MAX):
        began_s = time.time()
        try:
            source = open_source(asked)
            try:
                answer = attempt(source)
                answer.source_bytes = source.size_bytes
                return answer
            finally:
                source.close()
        except SourceUnreadable as error:
            if is_denied(error):
                give_up_copies(request.connections, [asked], request.left_s())
            raise
        except NoArchive as error:
            raise NotCached(variant.refusal_of_other_file(asked, error)) from error
        except SourceChanged as error:
            reason = str(error)
        except (SwarmcacheError, OSError) as error:
            reason = reason_of(error)
            is_removed = isinstance(error, FileNotFoundError)
            if not (is_removed or request.connections.has_new_daemon(began_s)):
                break
    raise NotCached(f"cannot extract it: {reason}")
