"""The file through which the fetcher tells the watcher of the job's mounts and links.

A *switch* is one mount or link that gives the job a copy in place of the original.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress

import msgspec

from swarmcache.run.logic.protocol import Link, Mount

_NAME = b".swarmcache-switches"


class Journal:
    """One line of JSON for each switch, in the first of a node's directories of links."""

    def __init__(self, link_directories: Sequence[bytes]) -> None:
        self._path = os.path.join(link_directories[0], _NAME)
        self._read_bytes = 0

    def append(self, switches: Sequence[Mount | Link]) -> None:
        """Add switches. On a full disk they stay in effect, but are not watched."""
        with suppress(OSError), open(self._path, "ab") as file:
            file.write(msgspec.json.Encoder().encode_lines(switches))

    def read_new(self) -> list[Mount | Link]:
        """The switches that were added since the last call."""
        try:
            with open(self._path, "rb") as file:
                file.seek(self._read_bytes)
                lines = [line for line in file if line.endswith(b"\n")]
        except OSError:
            return []

        self._read_bytes += sum(map(len, lines))
        return list(map(msgspec.json.Decoder(Mount | Link).decode, lines))
