"""Writes and unpacks the stored cache directory, the lease journal and the daemon's small files."""

import os
import sqlite3
import tarfile
from contextlib import closing
from pathlib import Path

from blake3 import blake3

from swarmcache.chunks import FileVersion, TinyFile
from swarmcache.disk import Cache
from swarmcache.engine import config
from tests.compat import adapter, processes
from tests.compat.frozen import listing, restore

CHUNK_BYTES = 256 * 1024
SOURCES = "/nfs/corpus"
MTIME_NS = 1_700_000_000_123_456_789
SMALL = {"small/a": 100, "small/b": 200, "small/c": 300}
COMPLETE = {"large": 2 * CHUNK_BYTES + 1000, "pinned": 5000, "empty": 0, **SMALL}
SIZES = {**COMPLETE, "partial": 3 * CHUNK_BYTES + 1000}
PARTIAL_CHUNKS = [0, 2]
USER = "alice"
JOB, SESSION = {"SLURM_JOB_ID": "11", "SLURM_CLUSTER_NAME": "north"}, 4321
ENDED_JOB = {**JOB, "SLURM_JOB_ID": "12"}
MARKING_USER, WRITTEN_S = adapter.user(1234, "bob"), 1_700_000_000.5
KEPT_FOR_JOB, KEPT_FOR_SESSION = b"/nfs/own\xff", b"/swarmcache-s3/store.example/corpora/index"


def content(name):
    """Compressible, and different in each chunk."""
    return (f"{name:-<250}\n".encode() * (SIZES[name] // 251 + 1))[: SIZES[name]]


def version(name):
    return FileVersion(f"{SOURCES}/{name}".encode(), SIZES[name], MTIME_NS)


def user():
    return adapter.user(os.getuid(), USER)


def open_cache(root):
    return closing(Cache.open([root], min_free=lambda _: 0, max_usage=lambda capacity: capacity))


def write_chunks(partial, name, numbers):
    for number in numbers:
        data = content(name)[number * CHUNK_BYTES :][:CHUNK_BYTES]
        partial.write_chunk(number, data, blake3(data).digest())


def write_cache(root, archive):
    with open_cache(root) as cache:
        for name in (name for name in COMPLETE if name not in SMALL):
            partial = cache.begin(version(name), CHUNK_BYTES)
            write_chunks(partial, name, range(-(-SIZES[name] // CHUNK_BYTES)))
            partial.publish([user()])
        (batch,) = cache.begin_batch([version(name) for name in SMALL], CHUNK_BYTES)
        files = [
            TinyFile(version(name).version_id, blake3(content(name)).digest(), content(name))
            for name in SMALL
        ]
        batch.install(files, [user()])
        batch.close()
        cache.make_durable([version(name).version_id for name in COMPLETE])
        assert cache.pin(version("pinned").version_id, os.getuid())
        large_id = version("large").version_id
        adapter.write_marks(cache, large_id, MARKING_USER, f"{SOURCES}/out".encode(), WRITTEN_S)
        partial = cache.begin(version("partial"), CHUNK_BYTES)
        write_chunks(partial, "partial", PARTIAL_CHUNKS)
        partial.close()
    with tarfile.open(archive, "w:gz") as tar:
        tar.add(root, ".")


def unpack(archive, top):
    """Unpack an archive for the current user."""
    with tarfile.open(archive) as tar:
        tar.extraction_filter = lambda member, _: member
        for member in tar:
            member.uid, member.gid, member.uname, member.gname = os.getuid(), os.getgid(), "", ""
        tar.extractall(top)


def unpack_cache(archive, root):
    """Recreate the directory as the release would have left it here, for the current user.

    Unpacking changes inodes, ctimes and the owner, and rounds mtimes. The index rows get the new
    values; without that the cache would treat every copy as modified.
    """
    unpack(archive, root)
    own = root / ".swarmcache"
    with closing(sqlite3.connect(own / "index.sqlite")) as index, index:
        rows = index.execute("SELECT version_id, mtime_ns FROM replica").fetchall()
        for version_id, mtime_ns in rows:
            path = own / "objects" / version_id.hex()[:2] / version_id.hex()
            os.utime(path, ns=(mtime_ns, mtime_ns))
            status = path.stat()
            index.execute(
                "UPDATE replica SET inode = ?, ctime_ns = ?, last_used_s = ? WHERE version_id = ?",
                (status.st_ino, status.st_ctime_ns, status.st_ctime, version_id),
            )
        for table in ("link", "pin"):
            index.execute(f"UPDATE {table} SET uid = ?", (os.getuid(),))
    for path in (own / "partial").iterdir():
        os.utime(path)  # Old partial files expire.


def write_claims(root):
    """The journal of claims, with the end of a job."""
    owner = adapter.own_user()
    with open_cache(root) as cache:
        adapter.claim(cache, JOB, 0, owner, version("pinned").path)
        adapter.claim(cache, JOB, 0, owner, KEPT_FOR_JOB)
        adapter.claim(cache, {}, SESSION, owner, KEPT_FOR_SESSION)
        adapter.claim(cache, ENDED_JOB, 0, owner, KEPT_FOR_JOB)
        adapter.end_job(cache, ENDED_JOB, owner)
    return {
        "journal": (root / ".swarmcache/claims").read_text().replace(boot_id(), "@BOOT_ID@"),
        "user": [owner.uid, owner.name],
    }


def restore_claims(claims, root):
    """Put them into a new cache, for the current user. Returns the link of 0.15.0, if any."""
    owner, (uid, name) = adapter.own_user(), claims["user"]
    journal = claims["journal"].replace("@BOOT_ID@", boot_id())
    for old, new in (f"[{uid},", f"[{owner.uid},"), (f'"{name}"', f'"{owner.name}"'):
        journal = journal.replace(old, new)
    journal = journal.replace(f'"uid":{uid},', f'"uid":{owner.uid},')

    top = make_users_directory(root)
    (root / ".swarmcache/claims").write_text(journal)
    if "link" not in claims:
        return None

    (root / ".swarmcache/form-2").unlink()
    text = claims["link"]["text"]
    restore({text.lstrip("/"): {"link": text}}, top)
    link, mtime_ns = top / text.lstrip("/"), claims["link"]["mtime_ns"]
    os.utime(link, ns=(mtime_ns, mtime_ns), follow_symlinks=False)
    return link


def make_users_directory(root):
    """Make a cache in which the current user has an empty file. Returns that user's directory."""
    with open_cache(root) as cache:
        cache.begin(version("empty"), CHUNK_BYTES).publish([adapter.own_user()])
    return root / adapter.own_user().name


def write_private_secret(directory):
    """What the first server without a secret file stores, and where."""
    return {
        "key_tag": adapter.private_key_tag(directory, config.load({}, {}, Path(os.devnull))),
        "files": {path.name: path.read_bytes().hex() for path in directory.iterdir()},
        "directories": {str(uid): adapter.private_directory(uid) for uid in (0, 1000)},
    }


def open_rejection_file(directory):
    options = {"cluster.tracker": "head:7480", "cluster.secret_file": "/etc/swarmcache/secret"}
    options["cluster.encryption"] = "off"  # a rejection counts only for the mode that caused it
    settings = config.load(options, {}, Path(os.devnull), uid=1000)
    return closing(adapter.open_rejection_file(directory, settings))


def write_rejection_file(directory):
    """What a daemon stores when the tracker has rejected it for its encryption."""
    directory.mkdir()
    with open_rejection_file(directory) as file:
        file.store(True)
    processes.wait_for((directory / "rejected").exists, "the rejection file")
    return listing(directory)


def boot_id():
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()


def write_journal(directory):
    """The text of a journal after a tracker crash, with a placeholder for the boot id."""
    with closing(adapter.open_journal(directory)) as journal:
        journal.grant(11, "node1:7381")
        journal.grant(12, "node2:7381")
        journal.grant(13, "[fd00::3]:7381")
        journal.grant(14, "a name%:7381")
        journal.end(12)
        journal.present()
        return (directory / "leases").read_text().replace(boot_id(), "@BOOT_ID@")


def write_roster(directory):
    """Like ``write_journal``, for a tracker that three nodes have joined and one has left."""
    with closing(adapter.open_journal(directory)) as journal:
        for node in ("node1:7381", "node2:7381", "a name%:7381"):
            journal.list_node(node, listed=True)
        journal.list_node("node2:7381", listed=False)
        return (directory / "leases").read_text().replace(boot_id(), "@BOOT_ID@")
