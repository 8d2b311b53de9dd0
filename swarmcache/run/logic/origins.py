"""Counts where the bytes of a job have come from, for the closing report. Pure logic.

Invariant: each byte of an input counts once. What was not transferred for it came from the cache.
"""

from __future__ import annotations

from swarmcache.run.logic.protocol import Origins, Totals


class InputTally:
    """Adds up the answers that one fetcher gets. It may ask for a path several times."""

    def __init__(self) -> None:
        self._sizes_bytes: dict[str, int] = {}  # by the requested path
        self._file_server_bytes = self._peers_bytes = self._cache_bytes = 0

    def add(self, asked: str, size_bytes: int, file_server_bytes: int, peers_bytes: int) -> None:
        """Count a copy. Of one that the job had got already, only transfers and growth count."""
        former_bytes = self._sizes_bytes.get(asked, 0)
        self._sizes_bytes[asked] = max(former_bytes, size_bytes)
        self._file_server_bytes += file_server_bytes
        self._peers_bytes += peers_bytes
        self._cache_bytes += max(0, size_bytes - former_bytes - file_server_bytes - peers_bytes)

    def origins(self) -> Origins:
        return Origins(self._file_server_bytes, self._peers_bytes, self._cache_bytes)


def totals_of_job(of_daemon: Totals, of_inputs: Origins) -> Totals:
    """What a job has got on one node.

    Its own daemon also knows the requests of its command. A daemon that jobs share cannot tell
    those apart, so only the inputs count then.
    """
    if of_inputs.is_daemon_shared:
        figures = (of_inputs.file_server_bytes, of_inputs.peers_bytes, of_inputs.cache_bytes)
    else:
        cache_bytes = of_inputs.cache_bytes + of_daemon.cache_bytes
        figures = (of_daemon.file_server_bytes, of_daemon.peers_bytes, cache_bytes)
    return Totals(*figures, of_daemon.uploaded_bytes, of_daemon.files)
