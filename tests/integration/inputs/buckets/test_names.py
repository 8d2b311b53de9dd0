"""Selections, long listings and URLs that have lost a slash, with real daemons."""

import asyncio
import os
import subprocess
import threading
from pathlib import Path

import pytest

from swarmcache import Client, aio
from swarmcache.errors import NotCached, ReasonCode, SourceUnreadable
from tests.support.inputs import mock_bucket
from tests.support.inputs.buckets import MIB, content, store
from tests.support.local_daemons import COMMAND
from tests.support.run.jobs import run

pytestmark = pytest.mark.slow

MODEL = {"model.safetensors": os.urandom(2 * MIB), "d/config.json": b"{}"}
REST = {"optimizer.pt": os.urandom(2 * MIB), "logs/train.log": b"log"}
PATTERNS = "?include=*.safetensors&include=*.json"


def remove(node, name):
    subprocess.run([*COMMAND, "rm", f"--socket={node.socket}", name], check=True)


def test_two_nodes_get_only_the_selected_objects_which_are_sent_once(bucket, nodes):
    store(bucket, "ckpt/", MODEL | REST)

    for node in nodes:
        with Client(node.socket) as client:
            assert content(client.get(bucket.url("ckpt/" + PATTERNS))) == MODEL

    assert bucket.bytes_sent() == sum(map(len, MODEL.values()))


def test_a_selection_is_held_and_streamed_like_a_prefix(bucket, client):
    store(bucket, "ckpt/", MODEL | REST)
    url = bucket.url("ckpt" + PATTERNS)

    with client.hold(url, strict=True) as path:
        assert content(path) == MODEL
    assert list(map(content, client.iter_files([url, url]))) == [MODEL, MODEL]


def test_a_selection_outlives_the_copies_that_overlap_it(bucket, nodes, client):
    store(bucket, "ckpt/", MODEL | REST)
    urls = [bucket.url("ckpt" + query) for query in ("", "?exclude=logs/", PATTERNS)]
    whole, other, selected = map(client.get, urls)
    assert content(whole) == MODEL | REST

    remove(nodes[0], urls[0])
    remove(nodes[0], urls[1])

    assert not os.path.exists(other)
    assert content(selected) == MODEL
    assert not any(each.is_symlink() for each in Path(selected).rglob("*"))


def test_only_a_selected_change_renews_a_selection(bucket, client):
    store(bucket, "ckpt/", MODEL | REST)
    url = bucket.url("ckpt" + PATTERNS)
    client.get(url)

    bucket.put("ckpt/logs/train.log", b"more")
    assert client.get(url).hit

    bucket.put("ckpt/model.safetensors", weights := os.urandom(2 * MIB))
    assert content(client.get(url)) == MODEL | {"model.safetensors": weights}


def test_a_key_that_looks_like_patterns_is_renewed_as_a_sibling_and_removed_by_path(
    bucket, nodes, client
):
    for data in (b"old", b"new"):
        bucket.put("posts/index", data)
        bucket.put("posts/all?include=12", data)
        client.get(bucket.url("posts/index"))
        if data == b"old":
            copy = client.get(bucket.url("posts/all?include=12"))
    assert content(copy) == b"new"

    remove(nodes[0], copy[copy.index("/swarmcache-s3/") :])

    assert not os.path.exists(copy)


def test_the_copy_of_an_empty_object_gives_way_to_its_prefix(bucket, client):
    bucket.put("set", b"")
    assert content(client.get(bucket.url("set"))) == b""

    store(bucket, "set/", MODEL | {"d": b""})

    assert content(client.get(bucket.url("set"))) == MODEL


def test_a_job_gets_a_selection_under_the_name_of_its_prefix(bucket, tmp_path):
    store(bucket, "ckpt/", MODEL | REST)
    inputs = [f"--data=D=s3://data/ckpt/{PATTERNS}", "--data=B=s3://data?include=*.log"]
    task = "basename {D}; find {D} {B} ! -type d -printf '%P\\n'"

    done = run(tmp_path, *inputs, "--", "sh", "-ec", task, **bucket.environ())

    assert sorted(done.stdout.split()) == sorted(["ckpt", *MODEL, "ckpt/logs/train.log"])


def test_run_names_an_include_that_selects_nothing(bucket, tmp_path):
    store(bucket, "ckpt/", MODEL)
    given = "--data=D=s3://data/ckpt/?include=*.json&include=*.safetensor"

    done = run(tmp_path, given, "true", **bucket.environ())

    assert done.returncode == 0, done.stderr
    assert "no object matches 'include=*.safetensor'\n" in done.stderr


@pytest.mark.parametrize(
    "options", [["--mount=s3://data/set"], ["--data=D=s3://data/set", "--exclude=*.pt"]]
)
def test_run_shows_how_to_name_a_part_of_a_prefix(tmp_path, options):
    done = run(tmp_path, *options, "--", "true")

    assert "'s3://BUCKET/PREFIX/?include=GLOB&exclude=GLOB'" in done.stderr


def test_a_listing_beyond_the_size_of_the_disks_is_a_lack_of_room(bucket, client, monkeypatch):
    elements = mock_bucket._elements

    def enormous(**fields):
        return elements(**fields | ({"Size": 1 << 60} if "Size" in fields else {}))

    monkeypatch.setattr(mock_bucket, "_elements", enormous)
    store(bucket, "lake/", dict.fromkeys("abcd", b"x"))
    bucket.page_size = 2

    with pytest.raises(NotCached, match=r"its first 2 objects.*iter_files") as raised:
        client.get(bucket.url("lake/"))

    assert raised.value.reason_code == ReasonCode.NO_SPACE


def test_a_listing_shows_its_count(bucket, client):
    store(bucket, "set/", dict.fromkeys("abc", b"x"))
    bucket.page_size = 2
    is_shown = threading.Event()

    def hold_up_the_last_page(_):
        if len(bucket.requests) == 3:  # after the look-up and the first page
            is_shown.wait(30)

    def on_progress(progress):
        if progress.waiting_for == "the listing (2 objects so far)":
            is_shown.set()

    bucket.hook = hold_up_the_last_page
    client.get(bucket.url("set/"), on_progress=on_progress)

    assert is_shown.is_set()


async def get_async(socket, path):
    async with aio.Client(socket) as client:
        return await client.get(path)


def test_a_url_in_a_path_object_is_an_error_unless_it_is_local(
    nodes, client, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    path = Path("s3://data/set")
    calls = [
        client.get,
        client.hold,
        client.extract,
        lambda it: next(client.iter_files([it])),
        lambda it: asyncio.run(get_async(nodes[0].socket, it)),
    ]
    for call in calls:
        with pytest.raises(SourceUnreadable, match="pathlib"):
            call(path)

    path.parent.mkdir(parents=True)
    assert "No such file" in client.get(path).reason
    path.write_bytes(b"local")
    assert content(client.get(path)) == b"local"


def test_run_explains_a_url_that_has_lost_a_slash(tmp_path):
    done = run(tmp_path, "--data=D=s3:/data/set", "--", "echo", "started")

    assert (done.returncode, done.stdout) == (1, "")
    assert "pathlib" in done.stderr
