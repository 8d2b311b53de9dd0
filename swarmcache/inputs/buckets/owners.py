"""Keeps apart the copies of buckets that have the same name at one endpoint.

On Ceph and Swift each project has its own bucket names, and the keys decide which bucket a name
means. No request tells whether two keys see the same one. So the first identity with which a user
reads a bucket *owns* its plain path, and any other gets a path with its digest.

The record is a symbolic link whose text is that digest, since a link is created with its text in
one exclusive step. It is in the home directory, so that all nodes agree:

    ~/.local/state/swarmcache/buckets/ENDPOINT/BUCKET

Invariant: a copy is made under the plain path only by the identity that the record names.
"""

from __future__ import annotations

import os
from contextlib import suppress

from swarmcache.values.locations import home_dir


class NameOwner:
    """Whether an identity owns the plain path of a bucket. Thread-safe. Calls may hang.

    ``identity``: see ``Connection``.
    """

    def __init__(self, endpoint: str, bucket: str, identity: str) -> None:
        self._identity = identity
        self._record = os.path.join(_state_dir(), "swarmcache", "buckets", endpoint, bucket)
        self._settled: str | None = None if identity else ""

    @property
    def qualifier(self) -> str:
        """What the path needs besides the name: nothing, or the identity.

        Without a record it is the plain path, where ``ls`` and ``rm`` find any earlier copies.
        """
        if self._settled is not None:
            return self._settled
        try:
            return self._read()
        except FileNotFoundError:
            return ""
        except OSError:
            return self._identity

    def claim(self) -> None:
        """Become the owner unless there is one. Call it when the keys work, before any copy."""
        if self._settled is not None:
            return
        with suppress(OSError):  # as if another is the owner, or the home is read-only
            os.makedirs(os.path.dirname(self._record), 0o700, exist_ok=True)
            os.symlink(self._identity, self._record)
        try:
            self._settled = self._read()
        except OSError:
            self._settled = self._identity

    def _read(self) -> str:
        return "" if os.readlink(self._record) == self._identity else self._identity


def _state_dir() -> str:
    """The user's XDG state directory, or a path that cannot be one.

    The account's home comes before ``HOME``, which a user may set for each project.
    """
    named = os.environ.get("XDG_STATE_HOME", "")
    if os.path.isabs(named):
        return named
    uid = os.geteuid()
    home = home_dir({}, uid) or home_dir(os.environ, uid) or os.devnull
    return os.path.join(home, ".local", "state")
