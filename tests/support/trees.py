"""Writes and reads small trees of files."""

import os
from pathlib import Path


def put(path, data=b"x"):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(os.urandom(data) if isinstance(data, int) else data)
    return path


def contents(directory):
    files = (Path(top, name) for top, _, names in os.walk(directory) for name in names)
    return {str(file.relative_to(directory)): file.read_bytes() for file in files}


def write(directory, files):
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)


def age(*tops):
    """Make these entries and all below them too old to count as recent work."""
    for top in tops:
        for path in (top, *top.rglob("*")):
            os.utime(path, (10**9, 10**9), follow_symlinks=False)
