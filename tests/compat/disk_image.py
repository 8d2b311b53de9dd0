"""An ext4 image with cached directories and their sources.

The record of a directory holds absolute paths, inode numbers and ctimes, which only an image
preserves. This file runs as a program in a mount namespace of its own, where the image has a fixed
path, and prints what it observes as JSON.
"""

import base64
import json
import lzma
import os
import socket
import subprocess
import sys
import tarfile
import tempfile
from contextlib import suppress
from pathlib import Path

from blake3 import blake3

import swarmcache

TOP = Path("/run/swarmcache-compat")
SOURCES, CACHE = TOP / "sources", TOP / "cache"
ARCHIVE = SOURCES / "archive.tar.gz"
ARCHIVE_NAME = TOP / "archive-name"  # the name under which the release's client has unpacked it
BORROWER = 61234  # a user whose copy has links to root's files, in the images from 0.6.0 on
IMAGE_BYTES = 64 << 20
LISTED = [SOURCES / f"list/{number:04d}" for number in range(1000)]
SITE = SOURCES / "site"  # has the paths of a site list, in the images from 0.7.0 on
SITE_PATHS = [SITE / "dataset", SITE / "model"]
# In the images from 0.15.0 on: files that only BORROWER may read or run, and one in two versions.
PRIVATE, CHANGED = SOURCES / "private", SOURCES / "changed"


def write(packed):
    with tempfile.NamedTemporaryFile(dir="/var/tmp") as image:
        image.truncate(IMAGE_BYTES)
        subprocess.run(["mkfs.ext4", "-q", "-b4096", "-I256", "-N8192", image.name], check=True)
        observed = _in_namespace("fill", image.name)
        packed.write_bytes(lzma.compress(image.read()))
    return observed


def observe(packed):
    with tempfile.NamedTemporaryFile(dir="/var/tmp") as image:
        image.write(lzma.decompress(packed.read_bytes()))
        image.flush()
        return _in_namespace("use", image.name)


def _in_namespace(*arguments):
    command = ["unshare", "--mount", sys.executable, "-P", __file__, *arguments]
    return json.loads(subprocess.check_output(command))


def _write_sources():
    data = SOURCES / "data"
    files = {data / f"part{n % 3}/{n}": b"small %d\n" % n * n for n in range(40)}
    files |= {path: path.name.encode() for path in [*LISTED, SOURCES / "list/unlisted"]}
    files |= {data / "large": b"large\n" * 300_000, data / "tool\udcff": b"#!/bin/sh\n"}
    files |= {data / "lock.mdb": b"writable", SOURCES / "outside": b"outside"}
    files |= {data / "builder.lock": b"", SITE / "dataset/a": b"a", SITE / "model": b"weights"}
    for path, content in files.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
    (data / "empty").mkdir()
    (data / "tool\udcff").chmod(0o755)
    (data / "link").symlink_to("part1/1")
    os.link(data / "part2/2", data / "second name")
    os.link(data / "large", data / "second name of large")
    _write_private_sources()
    CHANGED.write_bytes(b"first")
    with tarfile.open(ARCHIVE, "w:gz") as tar:
        tar.add(data, "data")
    (data / "link out").symlink_to("../outside")
    subprocess.run(["/usr/bin/python3", "-m", "venv", "--without-pip", SOURCES / "env"], check=True)
    (packages,) = SOURCES.glob("env/lib/*/site-packages")
    (packages / "module.py").write_text("VALUE = 1\n")


def _write_private_sources():
    PRIVATE.mkdir(0o700)
    files = {"small": (1, 0o600), "large": (300_000, 0o600), "program": (300_000, 0o744)}
    for name, (lines, mode) in files.items():
        (PRIVATE / name).write_bytes(b"private\n" * lines)
        (PRIVATE / name).chmod(mode)
    for path in (PRIVATE, *PRIVATE.iterdir()):
        os.chown(path, BORROWER, BORROWER)


def _contents(top):
    """Everything below a directory. Inode numbers show whether a file was written again."""
    found = {}
    for path in Path(top).rglob("*"):
        status = path.lstat()
        if path.is_symlink():
            content = os.readlink(path)
        else:
            content = blake3(path.read_bytes()).hexdigest(8) if path.is_file() else ""
        written = "" if path.is_dir() else f"{status.st_ino} {status.st_mtime_ns}"
        found[str(path.relative_to(top))] = f"{status.st_mode:o} {content} {written}"
    return found


def _count_snapshots():
    count = 0
    for replica in CACHE.glob(".swarmcache/objects/*/" + "[0-9a-f]" * 64):
        with suppress(FileNotFoundError):
            count += replica.read_bytes().startswith((b"swcSnap1", b"swcSnap2"))
    return count


def _files_besides_snapshots(daemon):
    """None if that is changing. A scan that records more than the release's adds a snapshot, and
    the former one goes some time later."""
    counts = set()
    for _ in range(3):
        counts.add(_status(daemon)["node"]["disk"]["file_count"] - _count_snapshots())
    return counts.pop() if len(counts) == 1 else None


def _request(daemon):
    with swarmcache.Client(daemon.socket) as client:
        listed = list(client.get_many(LISTED))
        answers = {
            "directory": client.get(SOURCES / "data", strict=True),
            "list": listed[0],
            "environment": client.env(SOURCES / "env", strict=True),
        }
    assert all(each.cached for each in listed)
    return {name: {"path": os.fspath(each), "hit": each.hit} for name, each in answers.items()}


def _borrow(cluster, daemon, source=SOURCES / "data"):
    """Get a path as another user. Returns the path of that user's copy."""
    from testbed import fork_server

    cluster.directory.chmod(0o755)
    command = [sys.executable, "-c", fork_server.MAIN, "get", "--strict", source]
    done = fork_server.run(command, user=BORROWER, env=daemon.env, cwd="/", capture_output=True)
    assert done.returncode == 0, done.stderr
    return os.fsdecode(done.stdout.strip())


def _status(daemon):
    return json.loads(daemon.run("status", "--json").stdout)


def _has_checked_site_list(daemon, *, fails):
    paths = (_status(daemon)["cluster"] or {}).get("site", ())
    counts = [(path["holders"], path["failing_holders"]) for path in paths]
    return counts == [(1, int(fails))] * len(SITE_PATHS)


def _unpacked(daemon):
    """The reply to a client that asks for the unpacked archive.

    A client derives the name from the archive's device number, which differs in every mount.
    """
    from tests.compat import adapter

    if ARCHIVE_NAME.exists():
        asked = ARCHIVE_NAME.read_bytes()
    else:  # 0.3.0 gave that name to the directory
        (asked,) = (os.fsencode(each.name) for each in CACHE.glob(f"*/*/{ARCHIVE.name}-*"))
    name = base64.b64encode(asked).decode()
    request = {"op": "open_private", "name": name, "size_bytes": ARCHIVE.stat().st_size}
    with socket.socket(socket.AF_UNIX) as connection, connection.makefile() as replies:
        connection.connect(str(daemon.socket))
        connection.sendall(adapter.local_hello() + json.dumps(request).encode() + b"\n")
        return json.loads(replies.readline())


def _use(cluster, fill):
    from tests.compat.processes import wait_for

    settings = {"FILE_SERVERS__nfs__PATHS": SOURCES, "CACHE__MAX_AGE": "never"}
    own = {"CACHE__DIR": CACHE, "CACHE__MAX_USAGE": "90%"}
    if has_site_list := SITE.exists():
        own["SITE__PATHS"] = ":".join(map(str, SITE_PATHS))
    if has_site_list and not fill:  # an outage, so that the daemon cannot pin the paths again
        SITE.rename(SOURCES / "unreachable")
    stored_snapshots = _count_snapshots()
    daemon = cluster.daemon("a", **own, **settings)
    assert daemon.address
    if has_site_list:
        wait_for(lambda: _has_checked_site_list(daemon, fails=not fill), "the site list's checks")

    if fill:
        _request(daemon)
        daemon.run("get", "--extract", ARCHIVE).check_returncode()
        daemon.run("pin", SOURCES / "data").check_returncode()
        _borrow(cluster, daemon)
        _borrow(cluster, daemon, PRIVATE)
        _outdate(cluster, daemon)

    def listing():
        rows = json.loads(daemon.run("ls", "--directories", "--json").stdout)
        return all(row["verified"] for row in rows) and rows

    rows = wait_for(listing, "the stored copies")
    archives = [row["path"] for row in rows if row.get("unpacked")]
    for row in rows:
        if row.get("unpacked"):  # 0.3.0 lists it under its path below the user's directory
            row["path"] = row["copies"][0].removeprefix(str(CACHE / "root"))
    keys = ("path", "size_bytes", "pinned_by")
    observed = {"ls": sorted(([row[key] for key in keys] for row in rows), key=str)}
    if PRIVATE.exists():
        observed["outdated"] = [row["path"] for row in rows if row.get("outdated")]
        observed["private"] = _contents(_borrow(cluster, daemon, PRIVATE))
    if has_site_list:
        files = json.loads(daemon.run("ls", "--json").stdout)
        observed["site_pins"] = {
            file["path"]: file["pinned_by"] for file in files if SITE in Path(file["path"]).parents
        }
    observed |= {"answers": _request(daemon), "unpacked": _unpacked(daemon)}
    observed["unpacked"]["listed_as"] = archives
    if (CACHE / str(BORROWER)).exists():
        observed["borrowed"] = _contents(_borrow(cluster, daemon))
        # Not the bytes: those of the environment's layer are counted at some later time.
        observed["file_count"] = wait_for(lambda: _files_besides_snapshots(daemon), "a count")
        observed["file_count"] += _count_snapshots() if fill else stored_snapshots
    observed["verify"] = daemon.run("verify").returncode
    observed["contents"] = _contents(CACHE / "root")
    peer = cluster.daemon("b", **settings)
    assert peer.address
    wait_for(lambda: _nodes(peer) == 2, "the second node")
    with swarmcache.Client(peer.socket) as client:
        answer = client.get(SOURCES / "data", strict=True)
    observed["read_by_a_peer_bytes"] = answer.from_file_server_bytes
    if not fill:
        observed["originals"] = _contents(SOURCES / "data")
        observed["pins"] = _pins_after_unpacking(daemon)
    if PRIVATE.exists() and not fill:
        observed["corrupt"] = _corrupt_after_damage(daemon, observed["answers"]["list"]["path"])
    daemon.process.terminate()
    assert daemon.process.wait() == 0
    return observed


def _outdate(cluster, daemon):
    """Get the new version of a file, while another user still has the old one."""
    _borrow(cluster, daemon, CHANGED)
    CHANGED.write_bytes(b"second version")
    daemon.run("get", "--strict", CHANGED).check_returncode()


def _corrupt_after_damage(daemon, copy):
    """The files that ``verify`` reports after a change to this small one."""
    status = os.stat(copy)
    with open(copy, "r+b") as file:
        file.write(b"?")
    os.utime(copy, ns=(status.st_atime_ns, status.st_mtime_ns))
    lines = daemon.run("verify", LISTED[0].parent).stdout.splitlines()
    return [line.removesuffix(": rotten") for line in lines if line.endswith(": rotten")]


def _pins_after_unpacking(daemon):
    """Pin the stored extraction. Then a job unpacks the archive for itself, and one for all."""
    daemon.run("pin", ARCHIVE).check_returncode()
    kinds = {
        daemon.run("get", "--extract", *options, ARCHIVE).stdout.strip(): kind
        for kind, options in {"writable": ["--writable", "*"], "shared": []}.items()
    }
    rows = json.loads(daemon.run("ls", "--directories", "--json", ARCHIVE).stdout)
    unpacked = (row for row in rows if row.get("unpacked"))
    return {kinds.get(row["copies"][0], "stored"): row["pinned_by"] for row in unpacked}


def _nodes(daemon):
    return len((_status(daemon)["cluster"] or {}).get("nodes", ()))


def main(action, image):
    sys.path.append(str(Path(__file__).resolve().parents[2]))
    from tests.compat import processes

    os.umask(0o022)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "mode=755", "none", TOP.parent], check=True)
    TOP.mkdir()
    subprocess.run(["mount", "-o", "loop", image, TOP], check=True)
    if action == "fill":
        from tests.compat import adapter

        _write_sources()
        ARCHIVE_NAME.write_bytes(adapter.name_of_extraction(ARCHIVE))
    with processes.cluster() as cluster:
        observed = _use(cluster, action == "fill")
    subprocess.run(["mount", "-o", "remount,ro", TOP], check=True)  # completes the image
    print(json.dumps(observed))


if __name__ == "__main__":
    main(*sys.argv[1:])
