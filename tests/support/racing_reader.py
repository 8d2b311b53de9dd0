"""A job that uses cached files in every way and checks that eviction never disturbs them.

    python -m tests.support.racing_reader SOCKET SEED ROUNDS MIN_AGE_S SOURCE...

Prints event counts as JSON, or exits with a traceback as soon as a file is wrongly missing or has
the wrong content. Every round also requests other files, so that the daemon must evict while this
process has a file open, mapped or held.
"""

from __future__ import annotations

import base64
import json
import mmap
import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from random import Random

from blake3 import blake3

from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.engine.client.local_socket import REPLY_MAX_BYTES, Connection
from tests.support.local_daemons import COMMAND

OTHERS_MAX = 6  # files requested while another one is in use


class Reader:
    def __init__(self, socket: str, rng: Random, min_age_s: float, sources: Sequence[Path]) -> None:
        self.happened: Counter[str] = Counter()
        self._socket = socket
        self._client = BaseClient(socket)
        self._client.connections.claims = False  # or nothing could be evicted
        self._rng = rng
        self._min_age_s = min_age_s
        self._sources = sources
        self._digests = {source: blake3(source.read_bytes()).digest() for source in sources}

    def read(self) -> None:
        """Request a file and use it in a random way."""
        source = self._rng.choice(self._sources)
        ways = [self._open, self._map, self._hold, self._claim, self._come_late]
        self._rng.choice(ways)(source)

    def _get(self, source: Path) -> tuple[str | None, float]:
        """The path of the copy, if any, and a time before it was returned."""
        began_s = time.monotonic()
        answer = self._client.get(source)
        self.happened["hit" if answer.hit else "fetched" if answer.cached else "original"] += 1
        if not answer.cached:
            assert answer.path == str(source), answer
        return answer.path if answer.cached else None, began_s

    def _open_in_time(self, path: str, source: Path, began_s: float) -> int | None:
        """Open the copy; None if this process was later than ``min_age`` allows."""
        try:
            fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW)
        except FileNotFoundError:
            fd = None
        took_s = time.monotonic() - began_s
        if fd is not None and os.fstat(fd).st_nlink > 0:
            return fd
        assert took_s > self._min_age_s, f"{path} was gone {took_s:.4f} s after it was printed"
        if fd is None:
            self.happened["too late"] += 1
        else:  # the open began during the eviction, and blocked on the lease
            with os.fdopen(fd, "rb") as file:
                self._check(source, file.read(), "opened while it was evicted")
        return None

    def _open(self, source: Path) -> None:
        path, began_s = self._get(source)
        if path and self._rng.random() < 0.5:  # as a job that does something else first
            self._keep_busy_until(began_s + 0.7 * self._min_age_s)
        fd = self._open_in_time(path, source, began_s) if path else None
        if path is None or fd is None:
            return
        self._use_others()
        self._check_there(path, os.fstat(fd).st_ino)
        with os.fdopen(fd, "rb") as file:
            self._check(source, file.read(), "opened")

    def _map(self, source: Path) -> None:
        path, began_s = self._get(source)
        fd = self._open_in_time(path, source, began_s) if path else None
        if path is None or fd is None:
            return
        inode = os.fstat(fd).st_ino
        with mmap.mmap(fd, 0, prot=mmap.PROT_READ) as mapping:
            os.close(fd)
            self._use_others()
            self._check_there(path, inode)
            self._check(source, mapping, "mapped")

    def _hold(self, source: Path) -> None:
        connection = Connection(os.fsencode(self._socket))
        path64 = base64.b64encode(os.fsencode(source)).decode()
        request = json.dumps({"op": "get", "path": path64, "hold": 1}).encode() + b"\n"
        with source.open("rb") as file:
            connection.send(request, file.fileno())
            answer = json.loads(connection.receive_line(REPLY_MAX_BYTES))
        if answer["answer"] == "cached":
            path = os.fsdecode(base64.b64decode(answer["path"]))
            self._keep_busy_until(time.monotonic() + 1.5 * self._min_age_s)
            assert os.path.lexists(path), f"{path} was evicted while it was held"
            self._check(source, Path(path).read_bytes(), "held")
        connection.close()

    def _claim(self, source: Path) -> None:
        """Get the file in a job that only waits, and read it late."""
        command = ["sh", "-c", '"$@" 2>/dev/null; cat', "sh", *COMMAND, "get", str(source)]
        variables = os.environ | {"SWARMCACHE_SOCKET": self._socket}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen(command, env=variables, start_new_session=True, **pipes) as job:
            path = Path(os.fsdecode(job.stdout.readline().strip()))
            self._keep_busy_until(time.monotonic() + 3 * self._min_age_s)
            self._check(source, path.read_bytes(), "original" if path == source else "claimed")

    def _come_late(self, source: Path) -> None:
        """A late open finds the copy or nothing, never a part or another file.

        A slow daemon evicts few files within ``min_age``, so until it has found it gone
        once, the job retries after each further request.
        """
        path, _ = self._get(source)
        if path is None:
            return
        self._keep_busy_until(time.monotonic() + 1.5 * self._min_age_s)
        for _ in self._sources:
            try:
                self._check(source, Path(path).read_bytes(), "there after min_age")
            except FileNotFoundError:
                self.happened["gone after min_age"] += 1
            if self.happened["gone after min_age"]:
                return
            self._get(self._rng.choice(self._sources))

    def _use_others(self) -> None:
        for _ in range(self._rng.randrange(OTHERS_MAX)):
            source = self._rng.choice(self._sources)
            path, began_s = self._get(source)
            fd = self._open_in_time(path, source, began_s) if path else None
            if fd is not None:
                with os.fdopen(fd, "rb") as file:
                    self._check(source, file.read(), "read")

    def _keep_busy_until(self, until_s: float) -> None:
        """Request files, to force evictions."""
        while time.monotonic() < until_s:
            self._get(self._rng.choice(self._sources))

    def _check_there(self, path: str, inode: int) -> None:
        try:
            status = os.stat(path)
        except FileNotFoundError as error:
            raise AssertionError(f"{path} is gone while it is in use") from error
        assert status.st_ino == inode, f"{path} is another file while it is in use"

    def _check(self, source: Path, data: bytes | mmap.mmap, how: str) -> None:
        assert blake3(data).digest() == self._digests[source], f"{source}: wrong bytes"
        self.happened[how] += 1


def main() -> None:
    socket, seed, rounds, min_age_s, *sources = sys.argv[1:]
    reader = Reader(socket, Random(int(seed)), float(min_age_s), [Path(each) for each in sources])
    for _ in range(int(rounds)):
        reader.read()
    print(json.dumps(reader.happened))


if __name__ == "__main__":
    main()
