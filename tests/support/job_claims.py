"""A model of the copies that the jobs of ``lasting_jobs.py`` keep.

A job keeps what it has got while it has a process. In a pause its copies may be evicted, and
another job may fetch them again. Whether the first job then keeps those is left open, so the model
has two bounds: ``certain`` and ``possible``.
"""

import os
from contextlib import contextmanager, suppress


def _stamps(copy):
    """A value that changes if a file of a copy is removed or replaced."""
    paths = [copy, *(f"{above}/{name}" for above, _, names in os.walk(copy) for name in names)]
    with suppress(FileNotFoundError):
        return {(status.st_ino, status.st_ctime_ns) for status in map(os.lstat, paths)}
    return None


class Claims:
    def __init__(self):
        self._copies = {}  # by job and source; None if the job may have lost it in a pause
        self._stamps_at_rest = {}  # by job and source
        self._calling = set()

    @property
    def jobs(self):
        return list(self._copies)

    def paths_of(self, job):
        return list(self._copies[job])

    def certain(self):
        """The source and the copy of each path that must stay."""
        running = (copies for job, copies in self._copies.items() if job.is_running)
        return [(path, copy) for copies in running for path, copy in copies.items() if copy]

    def possible(self):
        """The user and the source of each path that may stay."""
        jobs = [job for job in self._copies if job.is_running or job in self._calling]
        return {(job.user, path) for job in jobs for path in self._copies[job]}

    @contextmanager
    def calling(self, job):
        """A call is a process of its job, also at the prompt of an idle shell."""
        self._calling.add(job)
        yield
        self._calling.remove(job)

    def add(self, job, copies):
        self._copies.setdefault(job, {}).update(copies)
        if not job.is_running:
            self._note_stamps(job, copies)

    def rest(self, job, *, may_be_forgotten):
        """A job has lost its last process. A scheduler's job then looks as if it had ended."""
        if may_be_forgotten:
            self._copies[job] = dict.fromkeys(self._copies[job])
        self._note_stamps(job, self._copies[job])

    def wake(self, job):
        """A job has a process again, and keeps the copies that have lasted."""
        for path, copy in self._copies[job].items():
            stamps = copy and _stamps(copy)
            if not stamps or stamps != self._stamps_at_rest[job, path]:
                self._copies[job][path] = None

    def remove(self, user, paths):
        """``rm`` by a user; None is the daemon's user, who removes the copies of all."""
        for job, copies in self._copies.items():
            for path in paths if user in (None, job.user) else ():
                copies.pop(path, None)

    def end(self, job):
        del self._copies[job]

    def _note_stamps(self, job, copies):
        for path, copy in copies.items():
            self._stamps_at_rest[job, path] = copy and _stamps(copy)
