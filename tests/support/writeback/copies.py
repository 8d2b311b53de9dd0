"""Runs ``cp`` in the test's process, changes its sources, and reads what it has published."""

import os

from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.values.locations import COPY_PREFIX
from swarmcache.writeback.copy import copy_files
from swarmcache.writeback.source_changes import MARKER_MAX_BYTES

SHARD_BYTES = MARKER_MAX_BYTES + 1
SECOND_NS = 10**9


def save(run, step):
    """Write a checkpoint as DeepSpeed and PyTorch do: the markers come last."""
    directory = run / f"step{step}"
    (directory / "shards").mkdir(parents=True)
    written = [directory / "shards" / "0", directory / "shards" / "1"]
    for shard in written:
        shard.write_bytes(bytes([step]) * SHARD_BYTES)
    written += [directory / ".metadata", directory / "shards", directory, run / "latest"]
    (directory / ".metadata").write_text("2 shards")
    (run / "latest").write_text(directory.name)
    (run / "best").unlink(missing_ok=True)
    (run / "best").symlink_to(directory.name)
    for index, path in enumerate(written):
        os.utime(path, ns=(0, (100 * step + 4 * index) * SECOND_NS))


def visible(top):
    return {
        str(path.relative_to(top)): (
            os.readlink(path) if path.is_symlink() else path.is_file() and path.read_bytes()
        )
        for path in top.rglob("*")
        if COPY_PREFIX not in str(path)
    }


def hidden(top):
    return [path for path in top.rglob(f"{COPY_PREFIX}*") if COPY_PREFIX not in str(path.parent)]


def cp(*paths, **options):
    *sources, destination = map(os.fsencode, paths)
    client = BaseClient(b"/nonexistent/daemon.sock")
    return list(copy_files(client, sources, destination, recursive=True, **options))


def errors(outcomes):
    return {os.path.basename(each.source).decode(): each.error for each in outcomes if each.error}


def keep_growing(file, pauses):
    append(file, b"\0")
    pauses.append(lambda: append(file, b"\0"))


def once_at(suffix, action):
    """A progress callback that runs ``action`` when a file with this suffix is first copied."""
    pending = [action]
    return lambda progress: progress.source.endswith(suffix) and pending and pending.pop()()


def replace(path, content):
    path.with_name("temporary").write_bytes(content)
    path.with_name("temporary").rename(path)


def append(path, content):
    with path.open("ab") as file:
        file.write(content)
