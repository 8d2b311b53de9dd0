"""Transfers of small files from a peer, with real daemons."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from swarmcache.engine.client.answers import Answer
from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.engine.client.files import exchanges
from swarmcache.engine.client.files.messages import look_up_line
from swarmcache.engine.client.files.source import open_source
from testbed.box import wait_until
from tests.support.descriptors import open_descriptors
from tests.support.local_daemons import LocalDaemons, LocalNode

pytestmark = pytest.mark.slow

LOOK_UP_FILES = 64  # so that a few files need several lookups
COUNT = LOOK_UP_FILES + 10


class Pair:
    """A node that holds small files, and one that does not."""

    def __init__(self, directory: Path, local: LocalDaemons, chunk_size: str) -> None:
        self.sources = directory / "sources"
        random = Random(1)
        for number in range(COUNT):
            file = self.sources / str(number % 3) / f"file {number}"
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(random.randbytes(random.randint(1, 20_000)))
        self.files = sorted(path for path in self.sources.rglob("*") if path.is_file())
        self._settings = f'[file_servers.sources]\npaths = ["{self.sources}"]\n'
        self._settings += f'[transfer]\nchunk_size = "{chunk_size}"\n'
        local.start_tracker()
        self.holder = self.start(local, "holder")
        self.cold = self.start(local, "cold")

    def start(self, local: LocalDaemons, name: str) -> LocalNode:
        return local.start_daemon(name, self._settings)

    def get(self, node: LocalNode) -> list[Answer]:
        """Get all files, and check that each is cached and correct."""
        with BaseClient(bytes(node.socket)) as client:
            answers = client.get_many(self.files, strict=True)
        for file, answer in zip(self.files, answers, strict=True):
            assert Path(answer).read_bytes() == file.read_bytes()
            assert os.stat(answer).st_mtime_ns == file.stat().st_mtime_ns
        return answers


@pytest.fixture
def pair(request, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Pair]:
    monkeypatch.setattr(exchanges, "LOOK_UP_FILES", LOOK_UP_FILES)
    with LocalDaemons(tmp_path) as local:
        yield Pair(tmp_path, local, getattr(request, "param", "auto"))


@pytest.mark.parametrize(
    "pair", [pytest.param("auto", marks=pytest.mark.smoke), "4MiB"], indirect=True
)
def test_all_files_come_from_the_peer_in_groups(pair: Pair) -> None:
    assert not any(answer.hit for answer in pair.get(pair.holder))

    answers = pair.get(pair.cold)

    assert not any(answer.hit for answer in answers)
    assert sum(answer.from_peers_bytes for answer in answers) == sum(
        file.stat().st_size for file in pair.files
    )
    status = pair.cold.status()["node"]
    assert status["read_bytes"] == 0
    assert status["totals"]["requests"] == COUNT
    assert status["totals"]["from_peers_chunks"] < COUNT / 5, "many files share a chunk"
    assert all(answer.hit for answer in pair.get(pair.cold))
    directory = pair.cold.get(pair.sources)[0]
    assert sorted(os.listdir(directory)) == [b"0", b"1", b"2"]


def test_uncached_and_changed_files_are_fetched_singly(pair: Pair) -> None:
    pair.get(pair.holder)
    changed, new = pair.files[5], pair.sources / "0" / "new"
    changed.write_bytes(b"changed")
    new.write_bytes(b"new")
    pair.files.append(new)

    pair.get(pair.cold)

    status = pair.cold.status()["node"]
    assert status["read_bytes"] == len(b"changed") + len(b"new")


def test_a_client_that_disconnects_leaks_no_file_descriptors(pair: Pair) -> None:
    """The client does not wait for the reply, and the files are still fetched."""
    pair.get(pair.holder)
    pid = pair.cold.process.pid
    before = len(open_descriptors(pid))
    sources = [open_source(bytes(file)) for file in pair.files[:LOOK_UP_FILES]]
    with BaseClient(bytes(pair.cold.socket)) as client:
        connection, _ = client.connections.send(
            look_up_line(len(sources), None), *(source.fd for source in sources)
        )
        connection.close()
    for source in sources:
        source.close()

    wait_until(lambda: len(open_descriptors(pid)) <= before + 10, 10.0, "closed files")
    pair.get(pair.cold)


def test_a_holder_that_dies_does_not_block_the_client(pair: Pair) -> None:
    pair.get(pair.holder)
    pair.holder.kill()

    pair.get(pair.cold)


def test_concurrent_clients_share_one_transfer(pair: Pair) -> None:
    pair.get(pair.holder)
    with BaseClient(bytes(pair.cold.socket)) as one, BaseClient(bytes(pair.cold.socket)) as two:
        first, second = one.get_all(map(bytes, pair.files)), two.get_all(map(bytes, pair.files))
        for file, a, b in zip(pair.files, first, second, strict=True):
            assert a.cached and a == b and Path(a).read_bytes() == file.read_bytes()

    size_bytes = sum(file.stat().st_size for file in pair.files)
    assert pair.cold.status()["node"]["totals"]["from_peers_bytes"] == size_bytes


def test_copies_survive_a_daemon_restart(pair: Pair, tmp_path: Path) -> None:
    pair.get(pair.holder)
    pair.get(pair.cold)
    pair.cold.kill()

    with LocalDaemons(tmp_path) as local:
        again = pair.start(local, "cold")
        assert not any(answer.from_peers_bytes for answer in pair.get(again))
        assert again.status()["node"]["read_bytes"] == 0


def test_single_gets_come_from_the_peer_and_become_durable(pair: Pair) -> None:
    pair.get(pair.holder)

    with BaseClient(bytes(pair.cold.socket)) as client:
        for file in pair.files[:10]:
            answer = client.get(file, strict=True)
            assert Path(answer).read_bytes() == file.read_bytes()
            assert (answer.hit, answer.from_peers_bytes) == (False, file.stat().st_size)

    pair.cold.wait_until_idle()
    status = pair.cold.status()["node"]
    assert (status["read_bytes"], status["totals"]["requests"]) == (0, 10)
    assert len(pair.cold.listed()) == 10
