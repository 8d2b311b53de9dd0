"""The real huggingface_hub against a mock of the Hub, and the lock that guards it."""

import errno
import os

import pytest

from swarmcache.inputs.hub import coordination, downloader, tasks
from swarmcache.inputs.hub.name import parse
from swarmcache.inputs.hub.tasks import Cause, Task
from tests.support.inputs.mock_hub import TOKEN, MockHub, blob_of, fill_cache


@pytest.fixture
def hub(monkeypatch):
    from huggingface_hub import constants

    with MockHub() as hub:
        monkeypatch.setattr(constants, "ENDPOINT", hub.url)
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_TELEMETRY", True)
        monkeypatch.delenv("SSL_CERT_FILE", raising=False)  # the library rejects an empty one
        monkeypatch.setenv("no_proxy", "*")
        monkeypatch.setenv("HF_TOKEN", TOKEN)
        hub.push({"a": b"1"})
        yield hub


def message(text, cache):
    name = parse(text.encode())
    task = Task(bytes(cache), name.folder, name.kind, name.repository, name.revision)
    outcome = downloader.perform(task)
    assert outcome.cause is not None
    return str(tasks.failure(outcome, name, str(cache)))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "refusal", "expected"),
    [
        ("org/typo", None, "the Hub has no model org/typo, or it is private"),
        ("datasets/org/model", None, "the Hub has no dataset org/model"),
        ("org/model@v2", None, "has no branch, tag or commit 'v2'"),
        ("org/model", (404, {}), "the Hub has no model"),
        ("org/model", (403, {"X-Error-Code": "GatedRepo"}), "the model is gated"),
        ("org/model", (403, {"X-Error-Message": TOKEN}), "refuses the request (HTTP 403)"),
        ("org/model", (429, {"RateLimit": '"api";r=0;t=42'}), "is reached: try again in 42 s"),
        ("org/model", (503, {}), "cannot be reached (HTTP 503)"),
        (
            "org/model",
            (401, {"X-Error-Message": "Invalid credentials in Authorization header"}),
            "rejects your token",
        ),
    ],
)
def test_each_refusal_has_its_own_message(hub, tmp_path, name, refusal, expected):
    hub.refusal = refusal
    said = message(f"hf://{name}", tmp_path)
    assert expected in said and TOKEN not in said
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_a_node_without_internet_is_told_what_to_run_elsewhere(hub, tmp_path):
    hub.__exit__()
    assert message("hf://datasets/o/n@v1/en?exclude=*.csv", tmp_path) == (
        'the Hub cannot be reached (Connection refused): run "hf download o/n --repo-type dataset'
        " --revision v1 --include 'en*' --exclude 'en/*.csv'\" on a node with internet access"
    )


@pytest.mark.slow
def test_a_listing_that_leaves_the_repository_is_refused(hub, tmp_path):
    hub.push({"../a": b"1"})
    assert "the download failed" in message("hf://org/model", tmp_path)
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_the_endless_timeout_that_mirrors_recommend_works(hub, tmp_path, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_ETAG_TIMEOUT", 1_500_000_000)
    name = parse(b"hf://org/model")

    task = Task(bytes(tmp_path), name.folder, name.kind, name.repository, name.revision)

    assert downloader.perform(task).cause is None


def test_a_cache_that_cannot_be_written_is_named(hub, tmp_path):
    (cache := tmp_path / "file").touch()
    assert f"cannot write to the Hub cache {cache}" in message("hf://org/model", cache)


@pytest.mark.parametrize(
    ("number", "cause"), [(errno.ENOSPC, Cause.CANNOT_WRITE), (errno.ECONNRESET, Cause.OTHER)]
)
def test_only_the_errno_is_taken_from_the_text_of_a_xet_error(number, cause):
    error = RuntimeError(f"https://cas.example/?key={TOKEN}: I/O error (os error {number})")

    outcome = downloader._failure(error)

    assert (outcome.cause, outcome.detail) == (cause, os.strerror(number))


def test_the_librarys_lock_is_removed_once_nobody_downloads(tmp_path, monkeypatch):
    monkeypatch.setattr(downloader, "IDLE_S", -1.0)
    snapshot = fill_cache(tmp_path, {"a": b"123"}, without=["a"])
    (locks := tmp_path / ".locks/models--org--model").mkdir(parents=True)
    (soft := locks / f"{blob_of(b'123')}.lock.soft").touch()
    (snapshot.parent.parent / f"blobs/{blob_of(b'123')}.incomplete").write_bytes(b"12")
    task = Task(bytes(tmp_path), locks.name, "model", "org/model", snapshot.name, ["a"])
    measure = downloader._measurer(task)
    assert measure() == 2 and soft.exists()
    assert measure() == 2 and not soft.exists()


def test_a_lock_is_broken_only_after_its_holder_has_stopped_renewing(tmp_path, monkeypatch):
    monkeypatch.setattr(coordination, "RENEW_S", 0.0)
    holder, waiter = (coordination.Lock(str(tmp_path / "lock")) for _ in range(2))
    assert holder.acquire() and not waiter.acquire()
    pauses = []

    def pause(duration_s, done_bytes):
        pauses.append(duration_s)
        if len(pauses) <= 100:
            assert done_bytes == len(pauses) - 1
            holder.renew(len(pauses))

    waiter.wait(pause)
    assert (
        coordination.STALE_S
        <= sum(pauses[100:])
        <= coordination.STALE_S + 2 * coordination.PAUSE_MAX_S
    )
    assert waiter.acquire()
    holder.renew(0)
    holder.release()
    assert not holder.acquire()
