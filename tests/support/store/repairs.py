"""Replicas that become suspect, and their repair."""

import os

from blake3 import blake3

from swarmcache.chunks import choose_chunk_size
from tests.support.directories.kept_files import touch


def corrupt(path, *, keeps_mtime=False):
    """Flip a bit of the first byte."""
    touch(path)
    before = path.stat()
    path.chmod(0o600)
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), bytes([file.read(1)[0] ^ 1]), 0)
    path.chmod(before.st_mode)
    if keeps_mtime:
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def begin(cache, version):
    return cache.begin(version, choose_chunk_size(version.size_bytes))


def finish(partial, data):
    """End a download or repair as the daemon does, for which no request waits any longer."""
    list(partial.recover())
    for chunk in range(partial.layout.chunk_count):
        start = partial.layout.offset_bytes(chunk)
        piece = data[start : start + partial.layout.length_bytes(chunk)]
        partial.write_chunk(chunk, piece, blake3(piece).digest())
    partial.publish(())
