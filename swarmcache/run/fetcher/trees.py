"""Gives a job its own files and trees in its *views*: its private directories in the cache.

It has one view on each cache disk (``values/views.py``). The files are hard links to the shared
ones. These become real copies, so that the job can write:

- the matches of ``--writable``;
- under ``--share``, all of a small input;
- the small indexes of a file.

In a cache that only this job uses, the daemon copies only the write-protected ones among them.

Invariant: nothing is created through a symbolic link, which may lead to an original.
"""

from __future__ import annotations

import os
import stat
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial

from swarmcache.api import Client
from swarmcache.directories.logic.provenance import has_mtime
from swarmcache.directories.views.client.requests import OnProgress, link_into_view, reset_view
from swarmcache.directories.views.client.surroundings import INPUT, VIEW, Surroundings
from swarmcache.engine.client.files.link_names import replace_link
from swarmcache.engine.layout.user_tree import NEW_MODE
from swarmcache.engine.wire.local import ViewNews
from swarmcache.errors import DaemonRefused, LocalError
from swarmcache.run.exclusions import Exclusions
from swarmcache.run.fetcher.job_input import JobInput
from swarmcache.run.logic.private_copies import fits_private_copy, smallest_that_fit
from swarmcache.run.logic.protocol import Cached, CacheUsers, Fetch, InputKind, TookView
from swarmcache.run.reports import send, send_problem
from swarmcache.run.workspace.view_locks import take_view
from swarmcache.system.copies import user_directory_of
from swarmcache.system.files.attributes import own_account, rights_of, set_attributes
from swarmcache.system.files.descriptors import closing_fd
from swarmcache.system.files.disk_calls import OPEN_DIRECTORY
from swarmcache.system.logic.copy_modes import CopyModes
from swarmcache.values.globs import Globs
from swarmcache.values.locations import LINK_MTIME_NS
from swarmcache.values.paths import is_below, with_ancestors
from swarmcache.values.views import behind_view, view_of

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
        user_directory = _disk_of(copy)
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
        if job_input.given.kind is InputKind.ARCHIVE:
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


class OwnTrees:
    """One round's trees for the directories that the job mounts whole from a shared cache.

    Other jobs of the user can remove and update the entries of a shared copy, and a whole mount
    would show that. So it comes from a tree of hard links. Each round has views of its own for
    them, to which the job gets no path, so nothing changes a tree that is mounted.
    """

    def __init__(self, link_directories: Sequence[bytes], on_progress: OnProgress) -> None:
        self._link_directories = link_directories
        self._on_progress = on_progress
        self._views: dict[bytes, View] = {}  # by the user's directory on each cache disk

    def add(self, copy: bytes) -> bytes:
        """Make the tree for a shared copy, and return its real path.

        That is empty if the copy has changed since its request. Raises OSError, SwarmcacheError.
        """
        disk = _disk_of(copy)
        if disk not in self._views:
            self._views[disk] = View(disk, self._link_directories, self._on_progress)
        view = self._views[disk]
        news = view.add_copies([copy], ())
        if news.must_repeat:
            return b""

        for link, *_ in news.elsewhere:
            if is_below(target := os.readlink(link), view.user_directory):
                _make_relative(link, target)
        return os.path.realpath(view.path_of(copy))


def _make_relative(link: bytes, target: bytes) -> None:
    """Give the link to a large file the text that it has in the shared copy.

    From the mount point, that leads to the file's own mount instead of into the cache.
    """
    directory = os.path.dirname(link)
    status = os.stat(directory)
    replace_link(link, os.path.relpath(target, behind_view(directory)))
    os.utime(directory, ns=(status.st_atime_ns, status.st_mtime_ns))


class View:
    """Takes a view for this job, and fills it. Methods raise OSError and SwarmcacheError.

    A ``copy`` is a shared path below ``user_directory``, and a ``path`` is one in the view.
    ``inputs``: the paths of the files and trees that the daemon has put there.
    """

    def __init__(
        self, user_directory: bytes, link_directories: Sequence[bytes], on_progress: OnProgress
    ) -> None:
        self.user_directory = user_directory
        self.inputs: set[bytes] = set()
        self._on_progress = on_progress

        with Client() as client:
            reset = partial(reset_view, client.connections, on_progress=on_progress)
            self.top = take_view(user_directory, link_directories, reset)
        send(TookView(self.top))

    def path_of(self, copy: bytes) -> bytes:
        return self.top + copy.removeprefix(self.user_directory)

    def is_in_input(self, path: bytes) -> bool:
        return not self.inputs.isdisjoint(with_ancestors(path))

    def add_copies(self, copies: Sequence[bytes], writable: Sequence[bytes]) -> ViewNews:
        """Have the daemon link shared files and directories. ``writable``: see ``LinkIntoView``."""
        paths = list(map(self.path_of, copies))
        with Client() as client:
            news = link_into_view(client.connections, paths, writable, self._on_progress)
        if not news.must_repeat:
            self.inputs.update(paths)
        return news

    def add_symlink(self, path: bytes, target: bytes) -> None:
        """Create a link, unless the path has a file or directory, or is in an input."""
        if self.is_in_input(path):
            return
        self._make_directories(os.path.dirname(path))
        if _is_free(path):
            replace_link(path, target)

    def make_like_original(self, directory: bytes) -> None:
        """Give a directory its original's mode and group, which a copy back would pass on."""
        original = directory.removeprefix(self.top) or b"/"
        status = os.stat(original)
        rights = rights_of(status.st_mode, status.st_gid, original)

        # It may belong to a daemon under a third account.
        with closing_fd(os.open(directory, OPEN_DIRECTORY)) as fd, suppress(PermissionError):
            set_attributes(fd, CopyModes(own_account()).of_directory(rights, own_account()))

    def _make_directories(self, directory: bytes) -> None:
        path = self.top
        for name in directory.removeprefix(self.top).split(b"/")[1:]:
            path += b"/" + name
            if os.path.islink(path):
                os.unlink(path)
            with suppress(FileExistsError):
                os.mkdir(path, NEW_MODE)


def _disk_of(copy: bytes) -> bytes:
    """The user's directory in which the view for a shared copy belongs. Raises LocalError."""
    user_directory = user_directory_of(os.path.dirname(copy))
    if not user_directory:
        raise LocalError("its copy is in no known cache")
    return user_directory


def _is_free(path: bytes) -> bool:
    """Whether a path has nothing, or only a link that stands in for an original or a copy."""
    try:
        status = os.lstat(path)
    except FileNotFoundError:
        return True
    return stat.S_ISLNK(status.st_mode) and status.st_mtime_ns == LINK_MTIME_NS
