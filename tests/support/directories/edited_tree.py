"""A source tree that a test edits, with the history of every name in it.

    tree/                 ``DIRECTORIES`` are fixed; each has the editable names in ``SLOTS``
    tree/venv/            a virtual environment that was made from
    base/                 a Python installation
    data.tar              the files of tree/sub when it was last packed

Each edit is one *tick*. No two files ever written have the same fingerprint.
"""

from __future__ import annotations

import os
import shutil
import stat
import tarfile
from dataclasses import dataclass
from pathlib import Path

LARGE_BYTES = (1 << 20) + 1  # too large for a pack
ODD = "tree/sub/it's lr=0.1,bs=32"
VENV = "tree/venv"
STDLIB = "base/lib/python3.11"
ARCHIVE = "data.tar"
DIRECTORIES = ("tree", "tree/sub", ODD, f"{VENV}/lib", STDLIB)
# Links lead only to the name "t", which is never a link or a directory. So there are no loops.
SLOTS = ("a", "b", "t")
LINK_TEXTS = ("t", "../t", "sub/t", "missing")
KINDS = ("small", "large", "rewritten", "absent", "link", "directory")
MARK = b"content of the source"
EDGE_BYTES = 48
FIRST_MTIME_S = 1_600_000_000


@dataclass(frozen=True)
class Seen:
    """What a name leads to. ``content`` is a fingerprint, "directory", or None for nothing.

    ``link`` is the text if the name is a symbolic link, and ``own_mtime_ns`` does not follow it.
    """

    content: tuple[int, bytes, bytes] | str | None = None
    link: str | None = None
    mtime_ns: int = 0
    own_mtime_ns: int = 0
    executable: bool = False

    @property
    def is_file(self):
        return isinstance(self.content, tuple)


ABSENT = Seen()


def fingerprint(fd):
    """The size and both ends of a file."""
    size_bytes = os.fstat(fd).st_size
    tail = os.pread(fd, EDGE_BYTES, max(0, size_bytes - EDGE_BYTES))
    return size_bytes, os.pread(fd, EDGE_BYTES, 0), tail


def look(path):
    """Open a name. One that the caller may not read has the content "unreadable"."""
    link, own_mtime_ns = None, 0
    try:
        own = os.lstat(path)
        own_mtime_ns = own.st_mtime_ns
        link = os.readlink(path) if stat.S_ISLNK(own.st_mode) else None
    except OSError:
        pass  # it is missing or was just replaced; the open tells which
    try:
        fd = os.open(path, os.O_RDONLY)
    except OSError as error:
        content = "unreadable" if isinstance(error, PermissionError) else None
        return Seen(content, link, own_mtime_ns=own_mtime_ns)
    try:
        status = os.fstat(fd)
        content = "directory" if stat.S_ISDIR(status.st_mode) else fingerprint(fd)
    finally:
        os.close(fd)
    return Seen(content, link, status.st_mtime_ns, own_mtime_ns, bool(status.st_mode & 0o100))


def look_below(top, follow=False):
    """``look`` at a path, which is named "", and at everything below it."""
    found = {"": look(top)}
    for directory, directories, files in os.walk(top, followlinks=follow):
        for name in (*directories, *files):
            path = f"{directory}/{name}"
            found[path[len(str(top)) + 1 :]] = look(path)
    return found


def join(*names):
    return "/".join(filter(None, names))


def is_within(name, top):
    return not top or name == top or name.startswith(top + "/")


class EditedTree:
    def __init__(self, path: Path):
        self.path = path
        self.history: list[dict[str, Seen]] = []
        self.contents = set()  # the fingerprints of all files that ever existed
        self.packed: dict[str, Seen] = {}
        self._serial = 0
        for directory in DIRECTORIES:
            (path / directory).mkdir(parents=True)
            self._write(path / directory / "a", 100)
            self._write(path / directory / "t", 200)
        self._write(path / "tree/sub/b", LARGE_BYTES)
        (path / "tree/b").symlink_to("sub/t")
        self._install_python()
        self._record()
        self.pack()

    def _install_python(self):
        python, venv = self.path / "base/bin/python3.11", self.path / VENV
        python.parent.mkdir()
        (venv / "bin").mkdir()
        for file in (python, venv / "bin/tool", self.path / STDLIB / "os.py"):
            self._write(file, 300)
            file.chmod(0o755)
        (venv / "bin/python").symlink_to(python)
        (venv / "pyvenv.cfg").write_text(f"home = {python.parent}\nversion = 3.11.0\n")

    @property
    def tick(self):
        return len(self.history) - 1

    def at(self, name, tick=-1):
        return self.history[tick].get(name, ABSENT)

    def below(self, top):
        """The present entries, by their names relative to ``top``."""
        start = len(top) + 1
        return {
            name[start:]: seen for name, seen in self.history[-1].items() if is_within(name, top)
        }

    def lasts(self, name, since):
        """Whether a name has led to a file ever since a tick, as has each target that it had."""
        for tick in range(since, self.tick + 1):
            seen = self.at(name, tick)
            if not seen.is_file:
                return False
            if seen.link is not None and not os.path.isabs(seen.link):
                target = os.path.normpath(join(os.path.dirname(name), seen.link))
                if not self.lasts(target, tick):
                    return False
        return True

    # --- edits ------------------------------------------------------------------------------

    def put(self, name, kind, link_text):
        path = self.path / name
        if kind == "rewritten" and self.at(name).is_file and not path.is_symlink():
            old = path.stat()
            self._write(path, old.st_size)
            os.utime(path, ns=(old.st_atime_ns, old.st_mtime_ns))
            return self._record()
        self._remove(path)
        if kind == "link" and path.name != "t":
            path.symlink_to(link_text)
            self._set_time(path)
        elif kind == "directory" and path.name != "t":
            path.mkdir()
            self._write(path / "inner", 150)
        elif kind != "absent":
            self._write(path, LARGE_BYTES if kind == "large" else 100 + self._serial)
        return self._record()

    def rename(self, old, new):
        seen = self.at(old)
        plain = seen.is_file and seen.link is None
        if old != new and seen != ABSENT and (plain or not new.endswith("/t")):
            self._remove(self.path / new)
            os.rename(self.path / old, self.path / new)
        self._record()

    def pack(self):
        self._remove(self.path / ARCHIVE)
        entries = look_below(self.path / "tree/sub")
        self.packed = {name: seen for name, seen in entries.items() if seen.link is None}
        with tarfile.open(self.path / ARCHIVE, "w") as archive:
            for name in sorted(self.packed):
                archive.add(self.path / "tree/sub" / name, name or ".", recursive=False)
        self._record()

    def _write(self, path, size_bytes):
        edge = b"%s %d\n" % (MARK, self._serial)
        path.write_bytes(edge.ljust(size_bytes - len(edge), b".") + edge)
        self._set_time(path)

    def _set_time(self, path):
        self._serial += 1
        os.utime(path, (FIRST_MTIME_S + self._serial,) * 2, follow_symlinks=False)

    def _remove(self, path):
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)

    def _record(self):
        for directory, _, _ in os.walk(self.path):
            if os.stat(directory).st_mtime > FIRST_MTIME_S + self._serial:
                self._set_time(directory)
        self.history.append(look_below(self.path))
        self.contents |= {seen.content for seen in self.history[-1].values() if seen.is_file}
