"""Saves the files that a job has written into the cache, before the agent removes that.

They go to a new directory and never to the original: several nodes may have written one name, and
the copy of a permanent daemon may hold the unfinished files of another job.

    PLACE/swarmcache-saved-JOB-RANDOM/NODE/NAME/...      from the copy of an input
    PLACE/swarmcache-saved-JOB-RANDOM/NODE/by-path/...   others, by the path that they stand for

The results that a copy tool cannot deliver under ``--mount`` are saved in the same way.

A child process does the work, because the file server may hang. All code that it needs is loaded
with this module, since swarmcache may be upgraded or removed while the job runs.
"""

from __future__ import annotations

import filecmp
import os
import select
import signal
import socket
import stat
import struct
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, suppress

import swarmcache.engine.config.loading  # noqa: F401
from swarmcache.api import Client
from swarmcache.engine.logic.waits import FILE_SERVER_WAIT_S
from swarmcache.errors import SwarmcacheError
from swarmcache.run.logic import protocol as messages
from swarmcache.run.logic.lifetime import ALIVE_S
from swarmcache.run.logic.protocol import Plan
from swarmcache.run.processes import die_with
from swarmcache.run.reports import Pulse, send, send_problem
from swarmcache.run.workspace import places
from swarmcache.run.workspace.added_files import AddedFile, Zone, is_same_file
from swarmcache.run.workspace.leftovers import remove_files
from swarmcache.system.copies import is_alike, user_directory_of
from swarmcache.values.locations import SWARMS_DIRS, home_dir, swarm_prefix
from swarmcache.values.paths import is_within, with_ancestors
from swarmcache.values.views import behind_view
from swarmcache.writeback.copy import CopyProgress, copy_pairs
from swarmcache.writeback.pipeline import OrderedWrites, Position, for_each

_PROGRESS = struct.Struct("QQ")  # the bytes that are saved, and their total
_TEMPORARY = "in a temporary directory, which the job's wrapper may remove"
OnSaved = Callable[[list[AddedFile]], None]


def save_added_files(
    plan: Plan,
    files: Sequence[AddedFile],
    environ: Mapping[str, str],
    on_saved: OnSaved,
    on_skipped: OnSaved,
    meanwhile: Callable[[], None],
) -> bool:
    """Save files and report where, or why not. Returns whether all are saved.

    Gives up after a long time without progress. ``environ``: that of a client of the node's daemon.
    The child calls ``on_saved`` with the files that are saved, and ``on_skipped`` with those that
    equal their originals.
    """
    progress, progress_end = os.pipe()
    agent = os.getpid()
    child = os.fork()
    if child == 0:
        status = 1
        try:
            die_with(agent)
            os.environ.update(environ)
            saver = _Saver(plan, lambda *counts: os.write(progress_end, _PROGRESS.pack(*counts)))
            status = 0 if saver.run(files, on_saved, on_skipped) else 1
        except Exception as error:
            _report_failure(repr(error))
        finally:
            os._exit(status)

    os.close(progress_end)
    has_exited = _wait_for_exit(progress, meanwhile)
    os.close(progress)
    if not has_exited:
        os.kill(child, signal.SIGKILL)
        _report_failure("the file server does not respond")
    return has_exited and not os.waitpid(child, 0)[1]


def save_undelivered(plan: Plan, environ: Mapping[str, str], files: Sequence[AddedFile]) -> None:
    """Save the results that a copy tool cannot deliver, while the job runs."""
    # A periodic copy of the working directory also meets those that were saved before.
    files = [file for file in files if _saved_name(plan) not in file.path.split(b"/")]
    if not save_added_files(plan, files, environ, lambda _: None, lambda _: None, lambda: None):
        _report_unsaved(files, "they are only where the job has copied them from")


def run_name(plan: Plan) -> str:
    """What tells the directories of this run's saved files from those of others."""
    return plan.name.removeprefix(swarm_prefix(os.geteuid()))


def _saved_name(plan: Plan) -> bytes:
    return os.fsencode(f"swarmcache-saved-{run_name(plan)}")


def _wait_for_exit(progress: int, meanwhile: Callable[[], None]) -> bool:
    """Relay the child's progress until it exits; False if it falls silent.

    It counts waits instead of reading a clock, since the job may be suspended.
    """
    pulse = Pulse()
    counts = (0, 0)
    silent_s = 0.0
    while silent_s < FILE_SERVER_WAIT_S:
        meanwhile()
        pulse.send(messages.Leaving(*counts))
        if not select.select([progress], [], [], ALIVE_S)[0]:
            silent_s += ALIVE_S
        elif data := os.read(progress, 256 * _PROGRESS.size):
            counts = _PROGRESS.unpack(data[-_PROGRESS.size :])
            silent_s = 0.0
        else:
            return True
    return False


class _Saver:
    """Saves files in the first place that works, and what is left in the next."""

    def __init__(self, plan: Plan, on_progress: Callable[[int, int], object]) -> None:
        self._plan = plan
        self._on_progress = on_progress
        self._sizes: dict[bytes, int] = {}
        self._done_bytes: dict[bytes, int] = {}  # of each file that is saved or being saved
        self._saved_bytes = self._total_bytes = 0
        self._error = ""

    def run(self, files: Sequence[AddedFile], on_saved: OnSaved, on_skipped: OnSaved) -> bool:
        """Return whether all files are saved."""
        unsaved = self._measure_results(files)
        on_skipped([file for file in files if file.path not in self._sizes])

        for place in self._places():
            if not unsaved:
                break

            top = os.path.join(place, _saved_name(self._plan))
            former_error = self._error
            saved_paths: set[bytes] = set()
            try:
                saved_paths.update(self._copy(unsaved, top))
            except (OSError, SwarmcacheError) as error:
                self._error = f"{os.fsdecode(place)}: {getattr(error, 'strerror', None) or error}"

            saved = [file for file in unsaved if file.path in saved_paths]
            _report_saved(saved, top, former_error)
            on_saved(saved)
            unsaved = [file for file in unsaved if file.path not in saved_paths]

        if unsaved:
            _report_failure(self._error)
        return not unsaved

    def _measure_results(self, files: Sequence[AddedFile]) -> list[AddedFile]:
        """Return the files that are worth saving, sorted by directory, and note their sizes."""
        ordered = sorted(files, key=lambda file: os.path.split(file.path))
        for_each(self._measure, ordered)

        self._total_bytes = sum(self._sizes.values())
        return [file for file in ordered if file.path in self._sizes]

    def _measure(self, file: AddedFile) -> None:
        with suppress(FileNotFoundError):
            if _is_result(file):
                self._sizes[file.path] = os.lstat(file.path).st_size
        self._on_progress(0, 0)

    def _places(self) -> Iterator[bytes]:
        """The job's working directory and the home, if they outlast it. Then this node's disk."""
        home = home_dir(os.environ, os.geteuid())
        for path in filter(None, [os.fsdecode(self._plan.working_directory), home]):
            place = places.examine(path, self._plan.job, os.environ)
            if not (place.per_job or place.in_memory):
                yield os.fsencode(path)
        yield os.fsencode(SWARMS_DIRS[0])

    def _copy(self, files: Sequence[AddedFile], top: bytes) -> Iterator[bytes]:
        """Yield the path of each file that is saved. Raises OSError, SwarmcacheError."""
        try:
            os.mkdir(top, 0o700)
        except FileExistsError:  # from another node, unless the place is one like /tmp
            is_public = os.stat(os.path.dirname(top)).st_mode & stat.S_ISVTX
            if is_public and os.lstat(top).st_uid != os.geteuid():
                raise

        node = os.path.join(top, os.fsencode(socket.gethostname()))
        pairs = [(file.path, os.path.join(node, file.saved_as)) for file in files]
        directories = (os.path.dirname(target) for _, target in pairs)
        for_each(self._make_directory, list(dict.fromkeys(directories)))

        links: list[tuple[bytes, bytes]] = []
        regular: list[tuple[bytes, bytes]] = []
        for pair in pairs:
            (links if os.path.islink(pair[0]) else regular).append(pair)

        yield from self._copy_files(regular, node)
        for path in OrderedWrites(_copy_link, links).results():
            self._count(path, self._sizes[path])
            yield path

    def _make_directory(self, path: bytes) -> None:
        os.makedirs(path, exist_ok=True)
        self._on_progress(self._saved_bytes, self._total_bytes)

    def _copy_files(self, pairs: Sequence[tuple[bytes, bytes]], node: bytes) -> Iterator[bytes]:
        """Copy files as ``cp`` does, and so within the file server's slot limit."""

        def show(progress: CopyProgress) -> None:
            self._count(progress.source, progress.done_bytes)

        with closing(Client()) as client:
            for outcome in copy_pairs(client, pairs, node, register=False, on_progress=show):
                if outcome.error:
                    self._error = f"{os.fsdecode(outcome.destination)}: {outcome.error}"
                    self._count(outcome.source, 0)
                else:
                    yield outcome.source

    def _count(self, path: bytes, done_bytes: int) -> None:
        """Note how much of a file is saved, and report the sum for all files."""
        self._saved_bytes += done_bytes - self._done_bytes.get(path, 0)
        self._done_bytes[path] = done_bytes
        self._on_progress(self._saved_bytes, self._total_bytes)


def _copy_link(pair: tuple[bytes, bytes], _: Position) -> bytes:
    """Copy a symbolic link to its target path, and return its own. Raises OSError."""
    path, target = pair
    with suppress(FileNotFoundError):  # a periodic copy is saved again
        os.unlink(target)
    os.symlink(os.readlink(path), target)
    return path


def _is_result(file: AddedFile) -> bool:
    """Whether a file is worth saving: it differs from its original, or has none."""
    if not file.original:
        return True
    with suppress(OSError):
        written, original = os.lstat(file.path), os.stat(file.original)
        # Either side may store whole seconds only. Lustre does, for a result that is copied back.
        if is_alike(written, original) or is_alike(original, written):
            return not filecmp.cmp(file.path, file.original, shallow=False)
    return not file.is_touched


class UnsavedLinks:
    """The links that keep a job's files on one node until they are saved, whatever happens.

    Before the first file is saved, each gets a hard link in a directory that no clean-up removes:

        PLACE/swarmcache-unsaved-JOB-RANDOM/NAME/...

    A link is removed once its file is saved. PLACE is on the file's disk: beside the job's cache,
    or in the user's directory of a permanent cache.
    """

    def __init__(self, run_name: str, places: Mapping[bytes, bytes]) -> None:
        """``places``: for each directory that ends with the job, one on its disk that lasts."""
        self._prefix = os.fsencode(f"swarmcache-unsaved-{run_name}-")
        self._places = places
        self._tops: dict[bytes, bytes] = {}  # by the start of their paths
        self._links: dict[AddedFile, tuple[bytes, bytes]] = {}  # the top directory, and the link
        self._kept_caches: dict[bytes, bytes] = {}

    def keep(self, files: Sequence[AddedFile], on_progress: Callable[[], object]) -> None:
        """Link the files, as far as the disk allows."""
        for file in files:
            on_progress()
            with suppress(OSError):
                top = self._top_for(file.path)
                link = os.path.join(top, file.saved_as)
                os.makedirs(os.path.dirname(link), exist_ok=True)
                os.link(file.path, link, follow_symlinks=False)
                self._links[file] = (top, link)

    def _top_for(self, path: bytes) -> bytes:
        """The job's lasting directory on the disk of a path. Raises OSError."""
        start = self._start_for(path)
        if start not in self._tops:
            top = _unguessable(start)
            os.mkdir(top, 0o700)
            self._tops[start] = top
        return self._tops[start]

    def _start_for(self, path: bytes) -> bytes:
        for ending, place in self._places.items():
            if is_within(path, ending):
                return os.path.join(place, self._prefix)
        return os.path.join(user_directory_of(os.path.dirname(path)), b"." + self._prefix)

    def release(self, files: Sequence[AddedFile]) -> None:
        """Remove the links of files that are saved or need no saving. A fork may call it."""
        kept = [self._links[file] for file in files if file in self._links]
        remove_files(link for _, link in kept)

        for top, directory in {(top, os.path.dirname(link)) for top, link in kept}:
            with suppress(OSError):  # at the first that is not empty
                for parent in with_ancestors(directory):
                    if is_within(parent, top):
                        os.rmdir(parent)

    def report(self, files: Sequence[AddedFile], own_caches: Sequence[bytes]) -> None:
        """After saving has failed, say where the files are that ``release`` has not been given.

        A full disk takes no links. The ``own_caches``, which no other job uses, then stay whole.
        """
        by_place: dict[bytes, list[AddedFile]] = defaultdict(list)
        for file in files:
            if file not in self._links:
                by_place[self._keep_whole(file.path, own_caches)].append(file)
            elif os.path.lexists(self._links[file][1]):
                by_place[self._links[file][0]].append(file)

        for place, its_files in by_place.items():
            if place:
                _report_unsaved(its_files, f"they stay on this node, in {os.fsdecode(place)}")
            else:
                _report_unsaved(its_files, "the node's disk cannot keep them either")

    def _keep_whole(self, path: bytes, own_caches: Sequence[bytes]) -> bytes:
        """Move the cache with a path out of the clean-up's way. Returns where, or empty."""
        cache = next((cache for cache in own_caches if is_within(path, cache)), b"")
        if cache and cache not in self._kept_caches:
            with suppress(OSError):
                kept = _unguessable(self._start_for(cache))
                os.rename(cache, kept)
                self._kept_caches[cache] = kept
        return self._kept_caches.get(cache, b"")


def _unguessable(start: bytes) -> bytes:
    """A path that no other user can have prepared, in a place such as /tmp."""
    return start + os.urandom(4).hex().encode()


def _report_saved(files: Sequence[AddedFile], top: bytes, former_error: str) -> None:
    where = f"saved in {os.fsdecode(top)}"
    why = f" ({former_error})" if former_error else ""
    caution = f" ({_TEMPORARY})" if places.is_temporary(os.fsdecode(top), os.environ) else ""
    for kind, what in _described(files):
        send_problem(f"{what}; {where}{caution}{why}", kind=f"{kind} {where}", locates_files=True)
        caution = ""  # once is enough


def _report_failure(reason: str) -> None:
    send_problem(f"cannot save the job's files: {reason}", kind="cannot save")


def _report_unsaved(files: Sequence[AddedFile], whereabouts: str) -> None:
    """Report files that are not saved, which makes ``run`` fail."""
    for _, what in _described(files):
        send(messages.Unsaved(f"{what}, and not all could be saved; {whereabouts}"))


def report_uncompared(counts: Mapping[str, int]) -> None:
    """Report the touched files that the search has left out, by the option of their input."""
    for option, count in counts.items():
        files = "1 touched file was" if count == 1 else f"{count:,} touched files were"
        send_problem(
            f"{option}: {files} not compared with the file server; an edit that kept a file's size"
            " and mtime is not saved, so write such results to the file server",
            kind=f"{option} uncompared",
        )


def _described(files: Sequence[AddedFile]) -> Iterator[tuple[str, str]]:
    """For each input and zone, yield a key that groups messages, and a sentence on the files."""
    for option, zone in dict.fromkeys((file.option, file.zone) for file in files):
        names = (file.name for file in files if (file.option, file.zone) == (option, zone))
        first, *others = sorted(names, key=lambda name: (name.count(b"/"), name))
        more = f" and {len(others):,} more file{'s' if others[1:] else ''}" if others else ""
        what = zone.value.format(f"{os.fsdecode(first)!r}{more}")
        yield f"{option} {zone.name}", f"{option}: {what}" if option else what


def report_shared_changes(added: Sequence[AddedFile]) -> None:
    """Warn of each input with a file that was edited in place, although other jobs share it.

    Such a file is read-only, but its owner can change that. The file system does not record which
    job has made the change, so each of them is told. ``added``: all that the search has found.
    """
    first_names: dict[str, bytes] = {}
    for file in added:
        is_edit = file.zone in (Zone.INSIDE, Zone.FILE) and not file.is_touched
        if is_edit and is_same_file(file.path, behind_view(file.path)):
            first_names.setdefault(file.option, file.name)

    for option, name in first_names.items():
        send_problem(
            f"{option}: {os.fsdecode(name)!r} was edited in place, so jobs on this node may have"
            " used each other's changes: name it with --writable to give each its own copy",
            kind=f"{option} shared",
        )
