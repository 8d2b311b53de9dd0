"""Gives a job its own files and trees in its views, of which it has one on each cache disk.

The files are hard links to the shared ones. These become real copies, so that the job can write:

- the matches of ``--writable``;
- under ``--share``, all of a small input;
- the small indexes of a file.

In a cache that only this job uses, the daemon copies only the write-protected ones among them.
"""

from __future__ import annotations

import os
import time
from collections import defaultdict
from collections.abc import Iterator

from swarmcache.directories.logic.provenance import has_mtime
from swarmcache.engine.client.files.link_names import replace_link
from swarmcache.engine.wire.local import ViewNews
from swarmcache.errors import DaemonRefused
from swarmcache.run.exclusions import Exclusions
from swarmcache.run.fetcher.job_input import JobInput
from swarmcache.run.fetcher.view import View, disk_of
from swarmcache.run.logic.private_copies import fits_private_copy, smallest_that_fit
from swarmcache.run.logic.protocol import Cached, CacheUsers, Fetch, Kind
from swarmcache.run.reports import send, send_problem
from swarmcache.run.surroundings import INPUT, VIEW, Surroundings
from swarmcache.run.view_requests import OnProgress
from swarmcache.values.globs import Globs
from swarmcache.values.views import view_of

Patterns = tuple[bytes, ...]
_ALL: Patterns = (b"*",)


class Trees:
    """A job's views. Only the main thread may use it. Methods raise OSError, SwarmcacheError."""

    def __init__(self, order: Fetch, exclusions: Exclusions, on_progress: OnProgress) -> None:
        self.views: dict[bytes, View] = {}  # by the user's directory on each cache disk
        self._order = order
        self._exclusions = exclusions
        self._on_progress = on_progress
        self._record = Surroundings(order.directories)

    def view_for(self, copy: bytes) -> View:
        user_directory = disk_of(copy)
        if user_directory not in self.views:
            view = View(user_directory, self._order.directories, self._on_progress)
            self.views[user_directory] = view
            self._record.add(VIEW, view.top)
        return self.views[user_directory]

    def add_input(self, job_input: JobInput) -> bool:
        """Link the copies of an input. False if one has changed since its request."""
        copies = {answer.copy_path: os.fsencode(answer.asked) for answer in job_input.copies}
        if self._is_small_and_shared(job_input):
            try:
                return self._add(job_input, dict.fromkeys(copies, _ALL))
            except DaemonRefused as error:
                option = job_input.given.option
                send_problem(f"{option}: its files are read-only, for lack of real copies: {error}")

        writable = {copy: self._globs_for(job_input, copy, path) for copy, path in copies.items()}
        return self._add(job_input, writable)

    def add_indexes(self, job_input: JobInput) -> bool:
        """``add_input`` for the indexes of a file, which a job rewrites when it edits the file."""
        sizes_bytes = {answer.copy_path: answer.size_bytes for answer in job_input.indexes}
        is_edited = self._exclusions.is_writable_file(job_input.given.path)
        copied = set(sizes_bytes) if is_edited else smallest_that_fit(sizes_bytes)

        writable: dict[bytes, Patterns] = {}
        for answer in job_input.indexes:
            copy, path = answer.copy_path, os.fsencode(answer.asked)
            writable[copy] = _ALL if copy in copied else self._globs_for(job_input, copy, path)
        return self._add(job_input, writable)

    def add_other_copy(self, job_input: JobInput, copy: bytes) -> bool:
        """``add_input`` for a copy that the job has no path of its own for."""
        original = copy.removeprefix(self.view_for(copy).user_directory)
        return self._add(job_input, {copy: self._globs_for(job_input, copy, original)})

    def _is_small_and_shared(self, job_input: JobInput) -> bool:
        if self._order.cache_users is not CacheUsers.SHARE_NAME:
            return False
        # The files behind a tree's symbolic links count too.
        if not fits_private_copy(answer.size_bytes for answer in job_input.copies):
            return False
        copies = (answer.copy_path for answer in job_input.copies)
        return fits_private_copy(size for copy in copies for size in _sizes_in(copy))

    def _globs_for(self, job_input: JobInput, copy: bytes, original: bytes) -> Patterns:
        """The globs of ``--writable``, as the daemon matches them in one copy."""
        if job_input.given.kind is Kind.ARCHIVE:
            return tuple(self._order.options.writable)
        if os.path.isdir(copy):
            return tuple(self._exclusions.writable_in([original]))
        return _ALL if self._exclusions.is_writable_file(original) else ()

    def _add(self, job_input: JobInput, writable: dict[bytes, Patterns]) -> bool:
        """Link shared copies, each with its globs, and tell the agent of them."""
        if not self._link(writable):
            return False
        for copy in writable:
            send(Cached(job_input.index, self.view_for(copy).path_of(copy), time.time_ns()))
        return True

    def _link(self, writable: dict[bytes, Patterns]) -> bool:
        requests: dict[tuple[View, Patterns], list[bytes]] = defaultdict(list)
        for copy, globs in writable.items():
            requests[self.view_for(copy), globs].append(copy)

        for (view, globs), copies in requests.items():
            news = view.add_copies(copies, globs)
            if news.must_repeat or not self._link_targets(view.path_of(copies[0]), news, globs):
                return False
            for path in map(view.path_of, copies):
                self._record.add(INPUT, path, globs)
        return True

    def _link_targets(self, tree: bytes, news: ViewNews, globs: Patterns) -> bool:
        """Turn a tree's symbolic links from the shared large files to the job's own."""
        targets = {link: os.readlink(link) for link, *_ in news.elsewhere if os.path.islink(link)}
        matching = Globs(globs)
        writable: dict[bytes, Patterns] = {
            target: _ALL if matching.match_name(link[len(tree) + 1 :]) else ()
            for link, target in targets.items()
            if not view_of(target)  # or an earlier input has turned it
        }
        if writable and not self._link(writable):
            return False

        for link, size_bytes, mtime_ns in news.elsewhere:
            if targets.get(link) in writable:
                path = self.view_for(targets[link]).path_of(targets[link])
                status = os.stat(path)
                if status.st_size != size_bytes or not has_mtime(status.st_mtime_ns, mtime_ns):
                    return False
                replace_link(link, path)
        return True


def _sizes_in(copy: bytes) -> Iterator[int]:
    """Yield the size of a copy and of all that is in it."""
    yield os.path.getsize(copy)

    for directory, subdirectories, files in os.walk(copy):
        for name in (*subdirectories, *files):
            yield os.lstat(os.path.join(directory, name)).st_size
