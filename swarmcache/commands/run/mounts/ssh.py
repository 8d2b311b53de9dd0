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

from swarmcache.commands.run.system_calls import bind, make_read_only

_INCLUDE = re.compile(rb"(?im)^\s*Include[\s=]+([^#\n]+)")


def included_settings() -> dict[bytes, bytes]:
    """The content of each included file that ssh accepts as root's. Call this outside."""
    found: dict[bytes, bytes] = {}
    pending = [main := b"/etc/ssh/ssh_config"]
    for path in pending:
        with suppress(OSError), open(path, "rb") as file:
            status = os.fstat(file.fileno())
            if path not in found and status.st_uid == 0 and not status.st_mode & 0o022:
                found[path] = file.read()
                for pattern in b" ".join(_INCLUDE.findall(found[path])).split():
                    pending += glob.glob(os.path.join(b"/etc/ssh", pattern.strip(b'"')))
    found.pop(main, None)
    return found


def mount_settings(settings: dict[bytes, bytes], directory: str) -> None:
    """Call this inside. Raises OSError."""
    for number, (path, content) in enumerate(settings.items()):
        copy = Path(directory, f".swarmcache-ssh-{number}")
        copy.write_bytes(content)
        bind(bytes(copy), path)
        make_read_only(path)
