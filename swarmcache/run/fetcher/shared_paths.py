"""Links the neighbours of a job's file beside its shared copy, where the job needs no view.

At the shared path, the job's cached directories are real directories beside the file. In a view,
they are symbolic links. If the cache outlasts the job, the shared directory must hold nothing of
other jobs, since their copies may be outdated.
"""

from __future__ import annotations

import os
from collections.abc import Set
from functools import cached_property
from itertools import compress

from swarmcache.base.copies import user_directory_of
from swarmcache.base.paths import is_below
from swarmcache.base.surroundings import LINKED, WHOLE, Surroundings, first_names
from swarmcache.base.views import view_of
from swarmcache.client.calls.threads import side_by_side
from swarmcache.protocol.run import CacheUsers, Fetch, Kind
from swarmcache.run.fetcher.job_input import JobInput
from swarmcache.run.fetcher.neighbours import Neighbours
from swarmcache.run.workspace.shared_links import SharedLinks


class SharedPaths:
    """Decides which files stay at their shared paths, and links their neighbours there.

    ``copies``: the job's copies so far. Methods raise OSError.
    """

    def __init__(self, order: Fetch, copies: Set[bytes]) -> None:
        self._order = order
        self._copies = copies
        self._links = SharedLinks()
        is_alone = order.cache_users is CacheUsers.THIS_JOB
        self.ends_with_job = is_alone and not order.options.keep_cache

    def may_have(self, job_input: JobInput, copies: list[bytes]) -> bool:
        """Whether this input can stay at its path in the shared cache.

        ``copies``: the real paths of its cached files.
        """
        user_directory = user_directory_of(os.path.dirname(copies[0]))
        original_directory = os.path.realpath(os.path.dirname(job_input.given.path)).rstrip(b"/")
        directory = user_directory + original_directory
        given_paths = map(os.fsencode, job_input.copies)
        if any(os.path.dirname(path) != directory for path in (*given_paths, *copies)):
            return False  # it is a link to another directory, or on several disks

        if self.ends_with_job:
            return True
        has_directory = bool(self.directories_below(original_directory))
        return has_directory and self._has_only_inputs(directory, user_directory)

    def directories_below(self, original_directory: bytes) -> list[bytes]:
        """The real paths of the job's directories that lie beside a file, or below a neighbour."""
        return [path for path in self._directory_sources if is_below(path, original_directory)]

    @cached_property
    def _directory_sources(self) -> list[bytes]:
        paths = [given.path for given in self._order.options.inputs if given.kind is Kind.DATA]
        directories = compress(paths, side_by_side(os.path.isdir, paths))
        return sorted(map(os.path.realpath, directories))

    def _has_only_inputs(self, directory: bytes, user_directory: bytes) -> bool:
        """Whether a shared directory has only this job's copies, and links to originals."""
        for name in first_names(directory):
            path = os.path.join(directory, name)
            original = path.removeprefix(user_directory)
            if path in self._copies or original in self._directory_sources:
                continue

            if os.path.islink(path):
                is_current = os.readlink(path) == original and os.path.lexists(original)
            else:
                is_current = os.path.isdir(path) and self._has_only_inputs(path, user_directory)
            if not is_current:
                return False
        return True

    def surround(self, path: bytes, neighbours: Neighbours, record: Surroundings) -> bool:
        """Link the neighbours of a shared path, and return whether the limits allowed all."""
        user_directory = user_directory_of(os.path.dirname(path))
        if not self.ends_with_job:
            self._links.join(user_directory)

        whole = {user_directory + source for source in self._directory_sources}
        whole.update(filter(os.path.isdir, self._copies))
        has_all = neighbours.link(path, path.removeprefix(user_directory), whole)

        for directory in whole:
            record.add(WHOLE, directory)
        for directory in neighbours.directories:
            if not view_of(directory):
                record.add(LINKED, directory)
        return has_all
