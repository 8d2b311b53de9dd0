"""Keeps a job's files on the node until they are saved, whatever happens to the saving.

Before the first file is saved, each gets a hard link in a directory that no clean-up removes:

    PLACE/swarmcache-unsaved-JOB-RANDOM/NAME/...

A link is removed once its file is saved. PLACE is on the file's disk: beside the job's cache, or in
the user's directory of a permanent cache.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

from swarmcache.run.agent.saving import report_unsaved
from swarmcache.run.workspace.added_files import AddedFile
from swarmcache.run.workspace.leftovers import remove_files
from swarmcache.system.copies import user_directory_of
from swarmcache.values.paths import is_within, with_ancestors


class Unsaved:
    """The links of one job on one node."""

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
                report_unsaved(its_files, f"they stay on this node, in {os.fsdecode(place)}")
            else:
                report_unsaved(its_files, "the node's disk cannot keep them either")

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
