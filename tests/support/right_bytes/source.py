"""A source directory that a test edits, and each state that it has had.

Every change is one system call, and makes one *tick*. So the states of a range of ticks are all
that a reader can have found in that time.
"""

import os
import shutil
import zlib
from contextlib import suppress
from itertools import count
from pathlib import Path
from random import Random

DIRECTORIES = ("a", "b", "b/c")
# The first two are a file and its sidecar, which ``get`` renews together.
FILES = ("x.data", "x.index", "y")
SLOTS = tuple(f"{directory}/{file}" for directory in DIRECTORIES for file in FILES)
# The target of all symbolic links. It is the same in each directory, and never changes.
ANCHOR = "anchor"
LARGE_BYTES = (1 << 20) + 5000  # too large for a pack
# What a copy has in place of an entry that was not cached. It always leads to the present content.
ORIGINAL = "a link to the original"


def is_within(name, top):
    return not top or f"{name}/".startswith(f"{top}/")


def content_of(data):
    """A text that tells files apart. Its first word is the file's first line."""
    label = data[:16].partition(b"\n")[0].decode("ascii", "replace")
    return f"{label or 'empty'} ({len(data)} bytes, CRC {zlib.crc32(data):08x})"


def read_below(top, name, originals=None):
    """The content of each file at or below ``top/name``, by its name in ``top``.

    A link into ``originals`` is ``ORIGINAL``. Entries may be replaced meanwhile.
    """
    path, found = Path(top, name), {}
    if originals and Path(os.path.realpath(path)).is_relative_to(originals):
        return {name: ORIGINAL}

    with suppress(FileNotFoundError, NotADirectoryError):
        try:
            return {name: content_of(path.read_bytes())}
        except IsADirectoryError:
            for entry in sorted(os.listdir(path)):
                found |= read_below(top, os.path.join(name, entry), originals)
    return found


class Source:
    """``states[tick]`` has the content of each file by its name, through any link."""

    def __init__(self, directory, rng):
        self.top = directory / "data"
        self.states = []
        self._aside = directory / "aside"
        self._rng, self._serials = rng, count(1)

        for name in DIRECTORIES:
            (self.top / name).mkdir(parents=True)
            (self.top / name / ANCHOR).write_text(f"{ANCHOR}\n")
        for slot in SLOTS:
            size_bytes = LARGE_BYTES if rng.random() < 0.5 else self._small_size()
            (self.top / slot).write_bytes(self._new_data(size_bytes))
        self._record()

    @property
    def tick(self):
        return len(self.states) - 1

    def first_tick_with(self, name, content, since):
        """When a name first had this content, from a tick on; else None. None is no file."""
        ticks = range(since, len(self.states))
        return next((tick for tick in ticks if self.states[tick].get(name) == content), None)

    def history_of(self, name):
        """For a failure's message."""
        contents = [state.get(name) for state in self.states]
        changes = [(t, each) for t, each in enumerate(contents) if not t or each != contents[t - 1]]
        return "; ".join(f"from tick {tick}: {content}" for tick, content in changes[-6:])

    def is_large(self, slot):
        return self._is_plain(slot) and (self.top / slot).stat().st_size == LARGE_BYTES

    # --- edits ----------------------------------------------------------------------------------

    def edit(self, slot, *among):
        """Make a random edit, by default of any kind."""
        edits = [self.make_large, self.make_large, self.make_small, self.make_small, self.delete]
        edits += [self.make_link, self.make_directory, self.keep_size_and_mtime]
        edits += [self.write_in_place, self.swap_files, self.swap_directories]

        edit = self._rng.choice(among or edits)
        edit(slot)
        print(f"  {edit.__name__} {slot}, until tick {self.tick}")

    def make_large(self, slot):
        self._aside.write_bytes(self._new_data(LARGE_BYTES))
        self._move_in(slot)

    def make_small(self, slot):
        self._aside.write_bytes(self._new_data(self._small_size()))
        self._move_in(slot)

    def make_link(self, slot):
        self._aside.symlink_to(ANCHOR)
        self._move_in(slot)

    def make_directory(self, slot):
        self.delete(slot)
        self._aside.mkdir()
        (self._aside / "inner").write_bytes(self._new_data(self._small_size()))
        self._move_in(slot)

    def delete(self, slot):
        path = self.top / slot
        if path.is_dir():
            self._rename(path, self._aside.with_name("deleted"))
            shutil.rmtree(self._aside.with_name("deleted"))
        else:
            path.unlink(missing_ok=True)
            self._record()

    def keep_size_and_mtime(self, slot):
        if not self._is_plain(slot):
            return self.make_large(slot)

        old = (self.top / slot).stat()
        self._aside.write_bytes(self._new_data(old.st_size))
        os.utime(self._aside, ns=(old.st_atime_ns, old.st_mtime_ns))
        return self._move_in(slot)

    def write_in_place(self, slot):
        """Change the first bytes and restore the mtime, so that only the ctime tells."""
        if not self._is_plain(slot):
            return self.make_large(slot)

        path = self.top / slot
        old = path.stat()
        with path.open("r+b", buffering=0) as file:
            file.write(self._new_data(8))  # one word, which no reader sees in part
        os.utime(path, ns=(old.st_atime_ns, old.st_mtime_ns))
        return self._record()

    def swap_files(self, slot):
        self._swap(slot, self._rng.choice([other for other in SLOTS if other != slot]))

    def swap_directories(self, _slot):
        self._swap("a", "b/c")

    def _swap(self, first, second):
        moves = [(self.top / first, self._aside), (self.top / second, self.top / first)]
        for old, new in [*moves, (self._aside, self.top / second)]:
            if os.path.lexists(old):
                self._rename(old, new)

    def _move_in(self, slot):
        if (self.top / slot).is_dir():
            self.delete(slot)
        self._rename(self._aside, self.top / slot)

    def _rename(self, old, new):
        old.rename(new)
        self._record()

    def _is_plain(self, slot):
        return (self.top / slot).is_file() and not (self.top / slot).is_symlink()

    def _small_size(self):
        return self._rng.choice([0, 100, 100, 5000, 300_000])

    def _new_data(self, size_bytes):
        serial = next(self._serials)
        return (b"v%d\n" % serial + Random(serial).randbytes(size_bytes))[:size_bytes]

    def _record(self):
        self.states.append(read_below(self.top, ""))
