"""Requests the copies for ``--mount`` side by side, as far as they fit (``logic/room.py``).

An input is *bulky* if it exceeds an equal share of the free space. The others are requested at
once. Bulky inputs follow one by one, smallest first, and may be cached only in part.
"""

from __future__ import annotations

import math
import os
import threading
from collections import defaultdict
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Protocol

from msgspec import Struct
from msgspec.structs import replace

from swarmcache.engine.client.answers import Answer, DirectoryAnswer
from swarmcache.engine.client.route import DIRECTORIES_IN_FLIGHT
from swarmcache.engine.client.threads import side_by_side
from swarmcache.engine.wire.directories import Quota
from swarmcache.errors import ReasonCode
from swarmcache.run.fetcher.requests import Query, Requests
from swarmcache.run.logic import retries, room
from swarmcache.run.logic.mounts import MOUNTS_MAX
from swarmcache.run.logic.protocol import InputKind
from swarmcache.run.mounts.sources import Sources, outermost
from swarmcache.values.paths import is_below, is_within

_NO_ROOM = (ReasonCode.NO_SPACE, ReasonCode.USER_LIMIT)


class Recipient(Protocol):
    """Receives the copies, and plans their mounts."""

    def query_for(self, directory: bytes) -> Query:
        """The query for a directory. It excludes the entries that will not be mounted."""

    def add(self, path: bytes, answer: Answer, query: Query) -> None:
        """Plan the mounts of a copy that ``query`` has brought. Calls never overlap."""

    def mounts_left(self) -> int:
        """How many mounts a further directory may have."""


class Channel(Struct, frozen=True):
    """A round's access to the daemon and to the user.

    ``wait_for_room`` waits until the job's other inputs are cached. It returns False at once if
    some of them come in later rounds. ``rivals``: the number of those other inputs.
    """

    requests: Requests
    get: Callable[[Query], list[Answer]]
    warn: Callable[[str], None]
    wait_for_room: Callable[[], bool]
    rivals: int


class _Input(Struct, frozen=True):
    """A directory or a set of ``files`` that needs room in the cache."""

    name: bytes
    size_bytes: int
    files: Sequence[bytes] = ()


class Shortage(Struct):
    """The cached part and the full size of an input that did not fit into the cache."""

    cached_bytes: int
    size_bytes: int


class Copying:
    """Requests the copies that one round mounts. Methods raise OSError and SwarmcacheError."""

    def __init__(self, sources: Sources, channel: Channel, recipient: Recipient) -> None:
        self.is_complete = True  # all paths are cached whole
        self.is_postponed = False  # some need a later round
        self.shortages: dict[bytes, Shortage] = {}  # by the name of the input
        self._sources = sources
        self._channel = channel
        self._recipient = recipient
        self._accepting = threading.Lock()
        self._refused: set[bytes] = set()  # the directories that a retry would not bring

    def fetch(
        self, files: list[bytes], directories: list[bytes], libraries: Sequence[bytes] = ()
    ) -> None:
        """Cache the outermost paths. If a directory does not fit, try the given paths inside it."""
        outer_files = outermost(files, directories)
        if len(outer_files) > MOUNTS_MAX:
            self._channel.warn(
                f"only the first {MOUNTS_MAX:,} files are mounted: name their directory"
            )
        roots = [*outermost(directories, directories), *libraries]
        if not (outer_files or roots):
            return

        pending = set(roots)

        def fetch_within(root: bytes) -> None:
            pending.remove(root)
            inner_files = [path for path in files if is_within(path, root)]
            self.fetch(inner_files, [path for path in directories if is_below(path, root)])

        bulky = self._fetch_side_by_side(outer_files[:MOUNTS_MAX], roots)
        if bulky and self._channel.wait_for_room():
            self._fetch_one_by_one(bulky, fetch_within)
        elif bulky:
            self.is_complete = False
            self.is_postponed = True

        for root in sorted(pending & self._refused):
            fetch_within(root)

    def _fetch_side_by_side(self, files: list[bytes], roots: list[bytes]) -> list[_Input]:
        """Cache the inputs that are not bulky, and return the others."""
        file_sets = self._sets_of(files)
        share_bytes: float = math.inf
        quota = None
        if space := self._channel.requests.space_at([]):
            inputs = len(file_sets) + len(roots) + self._channel.rivals
            share_bytes = room.share_bytes(space.free_bytes, inputs)
            quota = Quota(whole_max_bytes=share_bytes)

        bulky = [file_set for file_set in file_sets if file_set.size_bytes > share_bytes]
        modest = [file_set for file_set in file_sets if file_set.size_bytes <= share_bytes]
        modest_files = [path for file_set in modest for path in file_set.files]
        with ThreadPoolExecutor(1 + DIRECTORIES_IN_FLIGHT) as pool:
            file_request = pool.submit(self._fetch_files, modest, modest_files)
            sizes_bytes = list(pool.map(lambda root: self._fetch_directory(root, quota), roots))
            file_request.result()

        bulky += [_Input(root, size) for root, size in zip(roots, sizes_bytes, strict=True) if size]
        return bulky

    def _sets_of(self, files: list[bytes]) -> list[_Input]:
        """Group the files into sets that count as one input each, such as a pattern's matches."""
        by_name: dict[bytes, list[bytes]] = defaultdict(list)
        for path in files:
            by_name[self._sources.set_names[path]].append(path)
        return [
            _Input(name if len(paths) > 1 else paths[0], self._size_of(paths), paths)
            for name, paths in by_name.items()
        ]

    def _size_of(self, files: Sequence[bytes]) -> int:
        return sum(self._sources.sizes_bytes[path] for path in files)

    def _fetch_one_by_one(self, bulky: list[_Input], fetch_within: Callable[[bytes], None]) -> None:
        """Cache the bulky inputs, smallest first, each as far as the remaining room allows.

        ``fetch_within`` caches the inputs that lie inside a directory.
        """
        later_bytes = sum(each.size_bytes for each in bulky)
        for each in sorted(bulky, key=lambda each: (each.size_bytes, each.name)):
            later_bytes -= each.size_bytes
            its_room = self._room_for(each)
            if each.files:
                sizes_bytes = {path: self._sources.sizes_bytes[path] for path in each.files}
                self._fetch_files([each], room.files_that_fit(its_room, sizes_bytes))
                continue

            if each.size_bytes > its_room.available_bytes:
                fetch_within(each.name)  # a portion keeps what is cached

            mounts_max = self._recipient.mounts_left()
            quota = room.quota_of_directory(its_room, each.size_bytes, later_bytes, mounts_max)
            unmet_bytes = self._fetch_directory(each.name, quota)
            if unmet_bytes:
                self._refused.add(each.name)
                self._note_shortage(each.name, 0, unmet_bytes)

    def _room_for(self, bulky: _Input) -> room.InputRoom:
        requests = self._channel.requests
        space = requests.space_at(side_by_side(os.path.realpath, bulky.files or [bulky.name]))
        if space is None:  # the request tries the whole, and reports what is wrong with the daemon
            return room.InputRoom(bulky.size_bytes, taken_bytes=0)

        available_bytes = space.free_bytes + space.held_bytes
        return room.InputRoom(available_bytes, requests.cached_bytes(), space.block_bytes)

    def _fetch_files(self, file_sets: list[_Input], paths: list[bytes]) -> None:
        """Cache these paths of some sets of files, in one request."""
        query = Query(InputKind.MOUNT, paths)
        answers = self._channel.get(query) if paths else []

        had_room = set()
        for path, answer in zip(paths, answers, strict=True):
            if answer.reason_code not in _NO_ROOM:
                had_room.add(path)
                self._accept(path, answer, query)

        for file_set in file_sets:
            if not had_room.issuperset(file_set.files):
                cached_bytes = self._size_of([path for path in file_set.files if path in had_room])
                self._note_shortage(file_set.name, cached_bytes, file_set.size_bytes)

    def _fetch_directory(self, root: bytes, quota: Quota | None) -> int:
        """Cache a directory or a portion. Returns its size if the quota allows neither, else 0."""
        query = replace(self._recipient.query_for(root), quota=quota)
        (answer,) = self._channel.get(query)
        left_out_bytes = answer.left_out_bytes if isinstance(answer, DirectoryAnswer) else 0
        if left_out_bytes and not answer.cached:
            return left_out_bytes

        self._accept(root, answer, query)
        if left_out_bytes:
            self._note_shortage(root, answer.size_bytes, answer.size_bytes + left_out_bytes)
        if not answer.cached and answer.reason_code not in retries.TRANSIENT:
            self._refused.add(root)
        return 0

    def _accept(self, path: bytes, answer: Answer, query: Query) -> None:
        """Report an answer's problems, and pass its copy to the recipient."""
        with self._accepting:
            # The base method omits a directory's uncached entries, which simply stay originals.
            for complaint in Answer.complaints(answer):
                self._channel.warn(complaint)

            if answer.cached:
                self._recipient.add(path, answer, query)
            else:
                self.is_complete = False

    def _note_shortage(self, name: bytes, cached_bytes: int, size_bytes: int) -> None:
        self.is_complete = False
        self.shortages[name] = Shortage(cached_bytes, size_bytes)
