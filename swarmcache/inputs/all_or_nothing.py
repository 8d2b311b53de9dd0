"""``get --all-or-nothing``: checks a bundle before the first download, and rolls a failed one back.

Invariant: a rollback removes only paths that were free before the call. It leaves a directory that
was cached before as a whole, and whatever a job uses or has added a file to.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from functools import cache
from itertools import chain

from swarmcache.engine.client.answers import Answer, DirectoryAnswer, NewCopy
from swarmcache.engine.client.batches import looking_ahead, opened_sources
from swarmcache.engine.client.cache_client import ask
from swarmcache.engine.client.holds import Holds
from swarmcache.engine.client.listing import Listing
from swarmcache.engine.client.local_socket import Connections
from swarmcache.engine.wire.local import LOCATIONS_FILES_MAX, FileListed, Ls, Rm
from swarmcache.errors import ReasonCode, SourceUnreadable, SwarmcacheError
from swarmcache.locating.client import files_of, local_path, members_by_path, room_for
from swarmcache.system.copies import user_directory_of
from swarmcache.values.batches import batches
from swarmcache.values.paths import with_ancestors
from swarmcache.values.units import rounded_size


def find_obstacle(connections: Connections, members: list[bytes]) -> tuple[str, str]:
    """Check before downloading that all members can be cached.

    Return the obstacle and its reason code, or empty strings.
    """
    errors: list[str] = []

    def note(path: bytes, reason: str) -> None:
        errors.append(f"{os.fsdecode(path)!r} in it: {reason}")

    files = list(files_of(chain.from_iterable(members_by_path(members, False)), note))
    if errors:
        return errors[0], ReasonCode.UNCACHEABLE

    needed_bytes = room_bytes = 0
    for batch in batches(dict.fromkeys(files), LOCATIONS_FILES_MAX):
        with opened_sources(batch) as opened:
            fds = []
            for path, source in zip(batch, opened, strict=True):
                if isinstance(source, SourceUnreadable):
                    return f"{os.fsdecode(path)!r} in it: {source}", source.reason_code
                fds.append(source.fd)

            try:
                room = room_for(connections, fds)
            except SwarmcacheError as error:
                return str(error), error.reason_code
        needed_bytes += room.needed_bytes
        room_bytes = room.room_bytes

    if needed_bytes > room_bytes:
        obstacle = (
            f"its files need {rounded_size(needed_bytes)}, but at most {rounded_size(room_bytes)}"
            " can be freed: omit --all-or-nothing"
        )
        return obstacle, ReasonCode.NO_SPACE
    return "", ""


class Rollback:
    """Notes what the cache has before a download, and later removes what that has added."""

    def __init__(self, connections: Connections, members: Iterable[bytes]) -> None:
        """Call this before the members are requested."""
        self._connections = connections
        self._free: dict[bytes, bytes] = {}  # by member: the place of its copy, if nothing is there
        # By member: the directories at and below its place that exist, with the names in each.
        self._names: dict[bytes, dict[bytes, set[bytes]]] = defaultdict(dict)

        with closing(Holds(connections)) as holds:
            is_cached = cache(lambda path: bool(holds.take_directory(Answer(path, path))))
            for member, place in looking_ahead(self._with_place, members):
                if place is None:
                    continue
                with suppress(SwarmcacheError):  # its request reports the cause
                    self._note(member, place, is_cached)

    def _with_place(self, member: bytes) -> tuple[bytes, bytes | None]:
        """Return a bundle's member with the path that its copy would have; None after an error."""
        try:
            return member, local_path(self._connections, member)
        except SwarmcacheError:  # its request reports the cause
            return member, None

    def _note(self, member: bytes, place: bytes, is_cached: Callable[[bytes], bool]) -> None:
        """Note where a member may add paths. A cached directory needs all that an update adds."""
        if any(map(is_cached, filter(os.path.isdir, with_ancestors(place)))):
            return
        if not os.path.lexists(place):
            self._free[member] = place
        elif not os.path.islink(place):
            for directory, below, others in os.walk(place):
                self._names[member][directory] = {*below, *others}
                below[:] = [name for name in below if not is_cached(os.path.join(directory, name))]

    def run(self, given_up: list[Answer], returned: list[Answer]) -> None:
        """Remove what is new of the members ``given_up``, unless it is among those ``returned``."""
        with suppress(SwarmcacheError, OSError):  # best effort: the daemon may have exited
            fetched = [answer for answer in given_up if not answer.hit]
            new = [path for answer in fetched for path in self._added_by(answer)]
            kept = {answer.copy_path for answer in returned} | self._in_use(new)
            above_kept = {above for path in kept for above in with_ancestors(path)}

            def may_go(path: bytes) -> bool:
                return path not in above_kept and kept.isdisjoint(with_ancestors(path))

            going = set(filter(may_go, new))
            for answer in fetched:
                if answer.copy_path in going and os.fsencode(answer) != answer.copy_path:
                    with suppress(FileNotFoundError):
                        os.unlink(answer)  # an alias
                if isinstance(answer, DirectoryAnswer) and answer.copy_path in going:
                    targets = filter(_is_first_copy, answer.new_elsewhere)
                    going.update(filter(may_go, (target.copy_path for target in targets)))
            self._remove(going)

    def _added_by(self, answer: Answer) -> list[bytes]:
        """The topmost paths that the request for a member has added, even if it has failed."""
        member = os.fsencode(answer.asked)
        if isinstance(answer, NewCopy):  # a file, which may have gone to another disk
            return [answer.copy_path] if member in self._free and _is_first_copy(answer) else []
        paths = [self._free[member]] if os.path.isdir(self._free.get(member, b"")) else []
        for directory, names in self._names[member].items():
            paths += [os.path.join(directory, name) for name in set(os.listdir(directory)) - names]
        return list(filter(_has_only_names_of_source, paths))

    def _in_use(self, copies: list[bytes]) -> set[bytes]:
        """The files at or below these paths that a process uses, or whose directory it does."""
        sources = [path.removeprefix(user_directory_of(path)) for path in copies]
        lines = ask(self._connections, Ls(sources)) if sources else ()
        files = (line for line in lines if isinstance(line, FileListed))
        return {path for file in files if file.in_use for path in file.copies}

    def _remove(self, copies: set[bytes]) -> None:
        """Remove these paths, but not the other copies to which their links lead."""
        with closing(Holds(self._connections)) as holds:
            for directory in filter(os.path.isdir, copies):
                for target in Listing(directory).link_targets.values():
                    if target not in copies and user_directory_of(target):
                        holds.take(target)
            if copies:
                list(ask(self._connections, Rm(sorted(copies), spare_held=True)))


def _is_first_copy(answer: Answer) -> bool:
    return not answer.hit and not answer.replaced


def _has_only_names_of_source(copy: bytes) -> bool:
    """Whether a path exists, and no job has added a name at or below it."""
    user_directory = user_directory_of(copy)
    below = (os.path.join(top, name) for top, *names in os.walk(copy) for name in chain(*names))
    sources = (path.removeprefix(user_directory) for path in chain([copy], below))
    return bool(user_directory) and os.path.lexists(copy) and all(map(os.path.lexists, sources))
