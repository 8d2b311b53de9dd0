"""Small files that processes on several nodes share."""

from __future__ import annotations

import os
from contextlib import suppress

from blake3 import blake3

from swarmcache.engine.client.names import Names
from swarmcache.values.locations import COPY_PREFIX


def revalidate(path: str) -> None:
    """Make an NFS client notice that another node has created or replaced a name."""
    Names().revalidate(os.fsencode(path))


def read(path: str) -> bytes:
    """The current content; empty if the file is missing or unreadable."""
    revalidate(path)
    try:
        with open(path, "rb") as file:
            return file.read()
    except OSError:
        return b""


def write(path: str, content: bytes) -> None:
    """Replace a file atomically. Raises OSError."""
    os.makedirs(os.path.dirname(path), exist_ok=True)
    temporary = temporary_beside(path)
    try:
        with open(temporary, "xb") as file:
            file.write(content)
        os.replace(temporary, path)
    except BaseException:
        remove(temporary)
        raise


def remove(path: str) -> None:
    with suppress(OSError):
        os.unlink(path)


def names_in(directory: str) -> list[str]:
    """List a directory. A missing or unreadable one counts as empty."""
    try:
        return os.listdir(directory)
    except OSError:
        return []


def names_below(top: str) -> list[str]:
    """The relative paths of all that is no directory. It takes no ``stat`` per file."""
    found: list[str] = []
    prefixes = [""]
    while prefixes:
        prefix = prefixes.pop()
        with suppress(OSError), os.scandir(os.path.join(top, prefix)) as entries:
            for entry in entries:
                if entry.is_dir(follow_symlinks=False):
                    prefixes.append(f"{prefix}{entry.name}/")
                else:
                    found.append(prefix + entry.name)
    return found


def temporary_beside(path: str) -> str:
    return os.path.join(os.path.dirname(path), COPY_PREFIX + os.urandom(8).hex())


def digest(*parts: str) -> str:
    """A file name for these texts."""
    return blake3(os.fsencode("\0".join(parts))).hexdigest(10)
