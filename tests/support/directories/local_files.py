"""A tree of four small files, and edits that keep a file's size and mtime."""

import os

ROOT = "/data/set"
FILES = {"a": b"first", "b": b"second", "c": b"third", "d": b"fourth"}


def only(names):
    return {name: FILES[name] for name in names}


def edit(path):
    """Change the content, and keep the size, mode and mtime."""
    before = path.stat()
    path.chmod(0o600)
    path.write_bytes(path.read_bytes().upper())
    path.chmod(before.st_mode)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
