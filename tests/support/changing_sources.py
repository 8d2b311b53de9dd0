"""Source files that change constantly, with a history of each path's content.

Invariant: unless a change is in progress, exactly one state of each path has no end time.
"""

from __future__ import annotations

import os
import time
from dataclasses import dataclass
from math import inf
from pathlib import Path
from random import Random

from blake3 import blake3

SIZES_BYTES = [0, 1, 5000, 70_000, 262_144, 262_145, 1 << 20, (2 << 20) + 17]


@dataclass
class State:
    """A path's content during some period. ``digest``: None if the file is missing. ``public``:
    readable by all users."""

    digest: str | None
    public: bool
    until_s: float = inf


class Sources:
    """Files on a file server and their history."""

    def __init__(self, root: Path, rng: Random) -> None:
        self.root = root
        self.paths = [root / f"d{number % 2}" / f"file{number}" for number in range(12)]
        self.paths = self.paths[: rng.choice([2, 6, 12])]  # varies the contention
        self.being_written: set[Path] = set()  # by jobs
        self._rng = rng
        self._states: dict[Path, list[State]] = {path: [] for path in self.paths}
        for path in self.paths:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.parent.chmod(0o777)
            self.replace(path)

    def some_bytes(self) -> bytes:
        return self._rng.randbytes(self._rng.choice(SIZES_BYTES) + self._rng.randrange(4))

    def begin(self, path: Path, digest: str | None, *, public: bool = True) -> None:
        """Start a change: the path may now have either this content or the previous one."""
        self._states[path].append(State(digest, public))

    def settle(self, *paths: Path) -> None:
        """Finish a change: the current content of these paths is now their only valid state."""
        for path in paths:
            there = (digest_at(path), is_public(path))
            states = self._states[path]
            open_ones = [state for state in states if state.until_s == inf]
            now = [state for state in open_ones if (state.digest, state.public) == there]
            assert now, f"{path} is {there}, which was never written"
            for state in open_ones:
                state.until_s = inf if state is now[-1] else time.monotonic()

    def seen(self, path: Path, uid: int, since_s: float) -> set[str | None]:
        """The digests that a user may have read at this path since ``since_s``."""
        return {
            state.digest if state.public or uid == 0 else None
            for state in self._states[path]
            if state.until_s >= since_s
        }

    def change(self) -> str:
        """Make a random change to a random file, and return the kind of change."""
        path = self._rng.choice(self.paths)
        if path in self.being_written:
            return "none"
        ways = [self.replace, self.replace, self.append, self.rewrite, self.move]
        ways += [self.remove, self.shut]
        plain = path.exists() and path.stat().st_mode & 0o004
        way = self._rng.choice(ways) if plain else self.replace
        way(path)
        return way.__name__

    def replace(self, path: Path) -> None:
        data = self.some_bytes()
        beside = self.root / "beside"
        beside.write_bytes(data)
        beside.chmod(0o644)
        self.begin(path, digest_of(data))
        beside.rename(path)
        self.settle(path)

    def append(self, path: Path) -> None:
        more = self._rng.randbytes(100)
        self.begin(path, digest_of(path.read_bytes() + more))
        with path.open("ab", buffering=0) as file:
            file.write(more)
        self.settle(path)

    def rewrite(self, path: Path) -> None:
        data = self.some_bytes()
        self.begin(path, digest_of(b""))
        self.begin(path, digest_of(data))
        path.write_bytes(data)
        self.settle(path)

    def move(self, path: Path) -> None:
        other = self._rng.choice(self.paths)
        if other != path and other not in self.being_written:
            self.begin(other, digest_at(path))
            self.begin(path, None)
            path.rename(other)
            self.settle(path, other)

    def remove(self, path: Path) -> None:
        self.begin(path, None)
        path.unlink()
        self.settle(path)

    def shut(self, path: Path) -> None:
        self.begin(path, digest_at(path), public=False)
        path.chmod(0o600)
        os.chown(path, 0, 0)
        self.settle(path)


def digest_of(data: bytes) -> str:
    return blake3(data).hexdigest()[:16]


def digest_at(path: Path) -> str | None:
    return digest_of(path.read_bytes()) if path.exists() else None


def is_public(path: Path) -> bool:
    """Whether all users may read a file, or see that it is missing."""
    return not path.exists() or path.stat().st_mode & 0o004 > 0
