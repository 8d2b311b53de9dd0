"""Lists the files of a directory without the daemon, for callers that handle them one by one."""

from __future__ import annotations

import errno
import os
import stat

from swarmcache.engine.client.files.source import real_path_of
from swarmcache.engine.client.files.transient import is_transient
from swarmcache.engine.client.local_socket import reason_of
from swarmcache.engine.client.threads import current_names
from swarmcache.errors import SourceUnreadable
from swarmcache.values.paths import is_within

LEADS_NOWHERE = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)


class Listing:
    """The entries below a directory. Names are relative to ``root``, a real path.

    ``names``: the regular files. ``link_targets``: the real path to which a link leads, if that is
    a file outside the directory. ``unseen``: unreadable entries, with the reason.
    """

    def __init__(self, asked: bytes) -> None:
        """Walk the directory without following links. Raises SourceUnreadable for ``asked``."""
        self.names: list[bytes] = []
        self.directories: list[bytes] = []
        self.link_targets: dict[bytes, bytes] = {}
        self.unseen: dict[bytes, str] = {}

        current_names().revalidate(asked)
        try:
            self.root = os.path.realpath(asked)
            self._list(b"")
        except OSError as error:
            raise SourceUnreadable(reason_of(error)) from error
        for name in self.directories:  # which grows meanwhile
            try:
                self._list(name)
            except OSError as error:
                self.unseen[name] = reason_of(error)

    @property
    def files(self) -> list[bytes]:
        """The real paths of the regular files, followed by the ``link_targets``."""
        inside = (os.path.join(self.root, name) for name in self.names)
        return [*inside, *self.link_targets.values()]

    def _list(self, directory: bytes) -> None:
        with os.scandir(os.path.join(self.root, directory)) as entries:
            for entry in entries:
                if is_transient(entry.name):
                    continue
                name = os.path.join(directory, entry.name)
                if entry.is_symlink():
                    self._add_link(name, real_path_of(entry.path))
                elif entry.is_dir():
                    self.directories.append(name)
                elif entry.is_file():
                    self.names.append(name)

    def _add_link(self, name: bytes, target: bytes) -> None:
        try:
            mode = os.stat(target).st_mode
        except OSError as error:
            if error.errno not in LEADS_NOWHERE:
                self.unseen[name] = reason_of(error)
            return
        if stat.S_ISREG(mode) and not is_within(target, self.root):
            self.link_targets[name] = target
