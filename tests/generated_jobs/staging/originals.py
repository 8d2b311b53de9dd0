"""The rule of the staging jobs: an original that the plain job keeps survives with a cache too."""

import os

from tests.generated_jobs.interpreter import content_of
from tests.generated_jobs.jobs import SERVER, is_within


class Originals:
    """The entries of the file server that the plain job has not changed so far.

    Each world is compared with its own earlier state, because links and scripts have its paths.
    """

    def __init__(self, plain, cached):
        self._plain, self._cached = plain, cached
        self._in_plain = _entries(plain)
        self._kept = _entries(cached)
        self._edited_links = set()

    def note_edit_below(self, name):
        """The job has edited a file below an entry, through the copy of the entry's directory.

        A link that leaves that directory is a directory in the copy. The manual's table allows
        `cp` to deliver the edit by putting this directory in the link's place.
        """
        path = f"{self._plain}/{name}"
        if not is_within(os.path.realpath(path), os.path.dirname(path)):
            self._edited_links.add(name)

    def note_change_by_others(self):
        """Take the present state of the kept entries for the one that must survive."""
        self._in_plain = _entries(self._plain)

        found = _entries(self._cached)
        self._kept = {name: found[name] for name in self._kept if name in found}

    def losses(self):
        """Describe each original that the job has lost in its last step, and the plain job not."""
        before, self._in_plain = self._in_plain, _entries(self._plain)
        self._kept = {
            name: state
            for name, state in self._kept.items()
            if self._in_plain.get(name) == before.get(name)
        }

        found = _entries(self._cached)
        delivered = {name for name in self._edited_links if found.get(name) == "directory"}
        return [
            f"{name} is {found.get(name, 'missing')!r}, not {state!r}"
            for name, state in sorted(self._kept.items())
            if found.get(name) != state and name not in delivered
        ]


def _entries(root):
    """The state of each entry on the file server of one world, by its name."""
    paths = [
        f"{parent}/{name}"
        for parent, directories, files in os.walk(f"{root}/{SERVER}")
        for name in (*directories, *files)
    ]
    return {os.path.relpath(path, root): _state(path) for path in paths}


def _state(path):
    if os.path.islink(path):
        return f"link to {os.readlink(path)}"
    return content_of(path)
