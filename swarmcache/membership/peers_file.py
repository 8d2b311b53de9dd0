"""The peers file: seed nodes that are kept across restarts, for joining while the tracker is down.

    <cache.dir>/.swarmcache/peers       "epoch NUMBER", "time BOOT NUMBER" if it is known, then
                                        one advertised address a line

The epoch is this daemon's incarnation number, stored so that the next one is higher whatever the
clock says. The time is the tracker's clock minus this host's monotonic clock, in ms, and is valid
until the next boot. The file is not synced: a daemon that loses it gets seeds from the tracker.
"""

from __future__ import annotations

import os

from swarmcache.membership.logic.gossip.records import EPOCH_MAX
from swarmcache.system.clock import boot_id
from swarmcache.system.files.disk_calls import OPEN_DIRECTORY

PEERS_MAX = 64
BYTES_MAX = 64 << 10
# More digits than any epoch has. Python parses very long numbers slowly or not at all.
DIGITS_MAX = 40
_NAME, _NEXT_NAME = "peers", "peers.next"


class PeersFile:
    """Reads and writes the peers file.

    Accesses the file through a directory file descriptor, so that nothing is written below the
    mount point of a lost disk. May be used from any thread, but not concurrently.

    ``offset_s``: see ``ClusterTime``; None if the tracker has not sent its time since boot. A new
    value is stored by the next ``write``.
    """

    def __init__(self, directory: str | None) -> None:
        """Read the file. With ``directory`` None, nothing is stored. Raises OSError."""
        self._directory_fd = None if directory is None else os.open(directory, OPEN_DIRECTORY)
        self._directory = directory
        self._boot = boot_id().hex()
        self.epoch, self.offset_s, self.peers = self._read()

    def close(self) -> None:
        if self._directory_fd is not None:
            os.close(self._directory_fd)

    def begin(self, time_ms: int) -> int:
        """Store and return a new incarnation number, higher than all before. Raises OSError."""
        self.epoch = min(max(time_ms, self.epoch + 1), EPOCH_MAX)
        self.write(self.peers)
        return self.epoch

    def write(self, peers: list[str]) -> None:
        """Store up to ``PEERS_MAX`` addresses. Raises OSError."""
        self.peers = peers[:PEERS_MAX]
        if self._directory_fd is None:
            return
        if self._directory is not None and os.fstat(self._directory_fd).st_nlink == 0:
            fd = os.open(self._directory, OPEN_DIRECTORY)  # a cleaner has removed the former one
            os.close(self._directory_fd)
            self._directory_fd = fd

        lines = [f"epoch {self.epoch}", *self.peers]
        if self.offset_s is not None:
            lines.insert(1, f"time {self._boot} {round(self.offset_s * 1000)}")
        text = "".join(f"{line}\n" for line in lines)
        flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC
        fd = os.open(_NEXT_NAME, flags, 0o600, dir_fd=self._directory_fd)
        try:
            os.write(fd, text.encode())
        finally:
            os.close(fd)
        os.rename(_NEXT_NAME, _NAME, src_dir_fd=self._directory_fd, dst_dir_fd=self._directory_fd)

    def _read(self) -> tuple[int, float | None, list[str]]:
        """The epoch, offset and peers; empty values if the file is missing or corrupt."""
        if self._directory_fd is None:
            return 0, None, []
        try:
            flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
            fd = os.open(_NAME, flags, dir_fd=self._directory_fd)
        except FileNotFoundError:
            return 0, None, []
        try:
            lines = os.read(fd, BYTES_MAX).decode(errors="replace").splitlines()
        finally:
            os.close(fd)

        word, _, number = (lines or [""])[0].partition(" ")
        if word != "epoch" or not _is_number(number):
            return 0, None, []
        epoch, peers = min(int(number), EPOCH_MAX - 1), lines[1:]
        if not (peers and peers[0].startswith("time ")):
            return epoch, None, peers[:PEERS_MAX]
        _, boot, offset = (*peers[0].split(" "), "", "")[:3]
        known = boot == self._boot and _is_number(offset)
        return epoch, int(offset) / 1000 if known else None, peers[1 : 1 + PEERS_MAX]


def _is_number(text: str) -> bool:
    return text.isascii() and text.isdigit() and len(text) <= DIGITS_MAX
