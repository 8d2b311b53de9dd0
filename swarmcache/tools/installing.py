"""Writes the files of ``setup`` and ``install-cf``: atomically, and regardless of the umask."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from pathlib import Path


def write_files(files: Mapping[Path, tuple[bytes, int]]) -> None:
    """Create or replace files, given as (content, mode) by path. Raises OSError.

    All are written under temporary names before the first is renamed, so a full disk or a
    read-only directory changes none.
    """
    temporaries = {file: file.with_name(f".{file.name}.{os.urandom(8).hex()}") for file in files}
    with ExitStack() as stack:
        for file, (content, mode) in files.items():
            make_directory(file.parent)
            fd = os.open(temporaries[file], os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
            stack.callback(temporaries[file].unlink, missing_ok=True)
            with open(fd, "wb") as opened:
                opened.write(content)
                opened.flush()
                os.fchmod(fd, mode)
                os.fsync(fd)
        for file, temporary in temporaries.items():
            os.replace(temporary, file)


def make_directory(directory: Path) -> None:
    """Create a directory and its parents with mode 0755. Raises OSError."""
    for each in reversed([directory, *directory.parents]):
        if not each.exists():
            with suppress(FileExistsError):  # another machine shares the directory
                each.mkdir()
                each.chmod(0o755)
