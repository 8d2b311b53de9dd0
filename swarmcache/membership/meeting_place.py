"""The meeting place of the jobs that share a swarm: a private directory on the file server.

    ROOT/secret            random, and the same for all of the user's names
    ROOT/NAME@P.swarm/N    term N: a symbolic link whose text is its tracker's address, or "vacant"

Jobs that cannot exchange anything meet in different places: P is their network protocol number,
followed by ``@encrypted`` if they require encryption.

``logic/sharing.py`` decides what to do with the terms. A symbolic link is created together with its
text in one exclusive operation, so there are no locks and no partial entries. Only the server can
answer that operation, and it makes the client discard what it has cached of that name.

Every function may hang, and raises DirectoryUnusable or OSError.

Invariant: a term is removed only if a higher one exists, or with a name that is long out of use.
"""

from __future__ import annotations

import errno
import os
import random
import re
import stat
import time
from contextlib import suppress

from swarmcache.membership.logic.sharing import VACANT, Term
from swarmcache.system.private_secret import LEFTOVER, private_directory
from swarmcache.values.locations import SHARE_NAME_PATTERN
from swarmcache.values.protocol_numbers import NETWORK_PROTOCOL

NAME = re.compile(SHARE_NAME_PATTERN)
# A name is removed this long after its last election. If it is still in use, its tracker puts the
# term back.
UNUSED_S = 7 * 24 * 3600.0
# How many other names are examined for each new one.
PRUNED_MAX = 16
_SUFFIX, _VACANT_TEXT = ".swarm", "vacant"
_NUMBER = re.compile(r"[1-9][0-9]{0,17}")


class MeetingPlace:
    """The terms of one name."""

    def __init__(self, root: str, name: str, *, encrypted: bool = False) -> None:
        assert NAME.fullmatch(name), "the name was not checked"
        self.root = root
        stem = f"{root}/{name}@{NETWORK_PROTOCOL}"
        plain_path, encrypted_path = (f"{stem}{tag}{_SUFFIX}" for tag in ("", "@encrypted"))
        self.path = encrypted_path if encrypted else plain_path
        self._twin = plain_path if encrypted else encrypted_path

    def has_twin(self) -> bool:
        """Whether jobs have used this name with the other choice of encryption."""
        return os.path.lexists(self._twin)

    def latest(self) -> Term:
        """Read the term with the highest number; term 0 if there is none."""
        with private_directory(self.path) as directory:
            return _read(max(_numbers(directory), default=0), directory)

    def bid(self, term: Term) -> Term:
        """Try to create a term, and return the latest one: ``term`` itself if this bid has won.

        Once the term exists, all but the highest are removed.
        """
        with private_directory(self.path) as directory:
            try:
                os.symlink(term.tracker or _VACANT_TEXT, str(term.number), dir_fd=directory)
            except OSError as error:
                # The error proves nothing: sshfs has no EEXIST, and NFS may have sent the request
                # twice.
                found = _read(max([term.number, *_numbers(directory)]), directory)
                if found.tracker is None and not isinstance(error, FileExistsError):
                    raise
                if found != term:
                    return found

            *lower, highest = sorted({term.number, *_numbers(directory)})
            for number in lower:
                with suppress(OSError):
                    os.unlink(str(number), dir_fd=directory)
            return term if highest == term.number else _read(highest, directory)

    def prune(self) -> None:
        """Remove some of the names that are out of use. Call this once for each new name."""
        names = [n for n in os.listdir(self.root) if n.endswith(_SUFFIX) or LEFTOVER.fullmatch(n)]
        for name in random.sample(names, min(len(names), PRUNED_MAX)):
            path = f"{self.root}/{name}"
            with suppress(OSError):
                status = os.lstat(path)
                if time.time() - status.st_mtime < UNUSED_S:
                    continue
                if stat.S_ISDIR(status.st_mode):
                    for number in _numbers(path):
                        os.unlink(f"{path}/{number}")
                    os.rmdir(path)
                elif LEFTOVER.fullmatch(name):
                    os.unlink(path)


def _numbers(directory: int | str) -> list[int]:
    """The numbers of the terms in a directory."""
    return [int(name) for name in os.listdir(directory) if _NUMBER.fullmatch(name)]


def _read(number: int, directory: int) -> Term:
    """Read one term. Its tracker is None if the link has vanished or is not visible yet."""
    if not number:
        return Term(0, VACANT)
    try:
        text = os.readlink(str(number), dir_fd=directory)
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ESTALE):
            return Term(number, None)
        if error.errno != errno.EINVAL:
            raise
        text = "not a link"  # like any invalid address, it counts as a tracker that is gone
    return Term(number, VACANT if text == _VACANT_TEXT else text)
