"""Keeps ssh working in a user namespace.

ssh refuses an included settings file that belongs to neither root nor the user, and root's files
appear there with the overflow uid. So each gets a copy that the user owns.
"""

from __future__ import annotations

import glob
import os
import re
from contextlib import suppress
from pathlib import Path

from swarmcache.run.system_calls import bind, make_read_only

_MAIN_SETTINGS = b"/etc/ssh/ssh_config"
_INCLUDE = re.compile(rb"(?im)^\s*Include[\s=]+([^#\n]+)")


def included_settings() -> dict[bytes, bytes]:
    """The content of each included file that ssh accepts as root's. Call this outside."""
    contents: dict[bytes, bytes] = {}
    pending = [_MAIN_SETTINGS]
    while pending:
        path = pending.pop()
        content = None if path in contents else _read_if_trusted(path)
        if content is not None:
            contents[path] = content
            pending += _included_by(content)

    contents.pop(_MAIN_SETTINGS, None)
    return contents


def _read_if_trusted(path: bytes) -> bytes | None:
    with suppress(OSError), open(path, "rb") as file:
        status = os.fstat(file.fileno())
        if status.st_uid == 0 and not status.st_mode & 0o022:
            return file.read()
    return None


def _included_by(content: bytes) -> list[bytes]:
    paths = []
    for pattern in b" ".join(_INCLUDE.findall(content)).split():
        paths += glob.glob(os.path.join(os.path.dirname(_MAIN_SETTINGS), pattern.strip(b'"')))
    return paths


def mount_settings(settings: dict[bytes, bytes], directory: str) -> None:
    """Mount a copy of each file, made in ``directory``. Call this inside. Raises OSError."""
    for number, (path, content) in enumerate(settings.items()):
        copy = Path(directory, f".swarmcache-ssh-{number}")
        copy.write_bytes(content)
        bind(bytes(copy), path)
        make_read_only(path)
