"""The client's calls to the file server overlap, and each file of a list is still checked."""

import os
import resource
from pathlib import Path

import pytest

from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.engine.client.files import exchanges
from tests.support.local_daemons import LocalDaemons
from tests.support.overlap import Overlap

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

COUNT = 24


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with LocalDaemons(tmp_path_factory.mktemp("daemons")) as local:
        local.start_tracker()
        yield local.start_daemon("node")


@pytest.fixture
def client(node):
    with BaseClient(bytes(node.socket)) as client:
        yield client


@pytest.fixture
def files(tmp_path):
    files = [tmp_path / f"{number}.txt" for number in range(COUNT)]
    for file in files:
        file.write_text(file.name)
    return files


def contents(paths):
    return [Path(path).read_text() for path in paths]


@pytest.mark.parametrize("call", ["lstat", "open", "stat", "close"])
def test_the_calls_for_a_cold_list_overlap(client, files, tmp_path, monkeypatch, call):
    overlap = Overlap().delay(monkeypatch, tmp_path, call)

    answers = client.get_many(files, strict=True)

    assert overlap.calls[call] == COUNT
    assert overlap.in_series < COUNT
    assert contents(answers) == contents(files)


def test_a_second_request_has_only_cached_hits(client, files):
    client.get_many(files, strict=True)

    answers = client.get_many(files)

    assert [(answer.cached, answer.hit) for answer in answers] == [(True, True)] * COUNT
    assert contents(answers) == contents(files)


def test_answers_keep_their_order_among_missing_files(client, files, tmp_path, monkeypatch):
    for file in files[::3]:
        file.unlink()
    Overlap().delay(monkeypatch, tmp_path, "lstat")

    answers = client.get_many(files)

    assert [answer.asked for answer in answers] == list(map(str, files))
    assert [answer.cached for answer in answers] == [file.exists() for file in files]


@pytest.mark.parametrize("missing", [0, 1])  # which makes a file's place in its batch another
@pytest.mark.parametrize("position", [0, COUNT // 2, COUNT - 1])
def test_a_file_that_changes_before_the_reply_is_not_outdated(
    client, files, tmp_path, monkeypatch, position, missing
):
    take_found = exchanges.Exchanges._take_found

    def change_first(*args):
        files[position].write_text("changed meanwhile")
        take_found(*args)

    monkeypatch.setattr(exchanges.Exchanges, "_take_found", change_first)

    answers = client.get_many([tmp_path / "missing"] * missing + files)

    assert contents(answers[missing:]) == contents(files)


def test_links_keep_their_names_with_few_descriptors(client, files, tmp_path, monkeypatch):
    links = [file.with_suffix(".link") for file in files]
    for link, file in zip(links, files, strict=True):
        link.symlink_to(file)
    client.get_many(links[:2])  # for the imports and the connection
    Overlap().delay(monkeypatch, tmp_path, "open")
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)

    resource.setrlimit(resource.RLIMIT_NOFILE, (len(os.listdir("/proc/self/fd")) + 10, limits[1]))
    try:
        answers = client.get_many(links, strict=True)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)

    assert [Path(answer).name for answer in answers] == [link.name for link in links]
    assert contents(answers) == contents(files)
