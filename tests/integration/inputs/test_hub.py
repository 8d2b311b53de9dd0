"""hf:// names, with a real daemon, the real huggingface_hub and a mock of the Hub."""

import io
import os
import subprocess
import tarfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import fsspec
import pytest

import swarmcache
from swarmcache import aio
from swarmcache.engine.commands.app import run
from swarmcache.inputs.hub import coordination, resolver
from swarmcache.inputs.hub.name import parse
from swarmcache.inputs.hub.variables import Variables
from testbed.box import wait_until
from tests.support.inputs.mock_hub import TOKEN, MockHub, blob_of, content_of, fill_cache
from tests.support.local_daemons import COMMAND, PATIENCE_S, LocalDaemons

pytestmark = pytest.mark.slow

NAME = "hf://org/model"
WEIGHTS = bytes(range(256)) * 5000  # too large for a pack
FILES = {"config.json": b"{}", "model.safetensors": WEIGHTS, "onnx/model.onnx": b"x" * 2000}


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    settings = f'[file_servers.fs]\npaths = ["{tmp_path_factory.getbasetemp()}"]\n'
    with LocalDaemons(tmp_path_factory.mktemp("daemons")) as local:
        local.start_tracker()
        yield local.start_daemon(settings=settings)


@pytest.fixture
def client(node):
    with swarmcache.Client(node.socket) as client:
        yield client


@pytest.fixture(autouse=True)
def hub(tmp_path, monkeypatch):
    with MockHub() as hub:
        for variable in list(os.environ):
            prefixes = ("HF_", "HUGGING", "SLURM_", "SSL_", "TRANSFORMERS_", "XDG_")
            if variable.startswith(prefixes) or variable.lower().endswith("_proxy"):
                monkeypatch.delenv(variable)
        monkeypatch.setenv("HOME", str(tmp_path))
        monkeypatch.setenv("HF_ENDPOINT", hub.url)
        monkeypatch.setenv("HF_HUB_DISABLE_TELEMETRY", "1")
        monkeypatch.setenv("HF_HUB_ETAG_TIMEOUT", "100")
        monkeypatch.setenv("HF_HUB_DOWNLOAD_TIMEOUT", "100")
        yield hub


@pytest.fixture
def cache(tmp_path):
    return tmp_path / ".cache/huggingface/hub"


@pytest.fixture
def offline(monkeypatch):
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")


def crowd(function, count=8):
    with ThreadPoolExecutor(count) as ranks:
        return [ranks.submit(function) for _ in range(count)]


def test_a_crowd_asks_once_and_downloads_once_and_a_job_keeps_its_commit(client, hub, monkeypatch):
    hub.push(FILES, "org/renamed")
    hub.renamed["org/model"] = "org/renamed"
    monkeypatch.setenv("SLURM_JOB_ID", "1")
    (copy,) = {rank.result() for rank in crowd(lambda: client.get(NAME, strict=True))}
    assert content_of(copy) == FILES
    assert hub.count("GET", "renamed/revision/") == hub.count("GET", "renamed/tree/") == 1
    assert hub.count("GET", "/cdn/") == 2

    monkeypatch.setattr(resolver, "RECENT_S", 0.0)
    hub.push(FILES | {"config.json": b"{ }"}, "org/renamed")
    hub.requests.clear()
    assert client.get(NAME) == copy and not hub.requests
    monkeypatch.setenv("SLURM_JOB_ID", "2")
    later = client.get(NAME)
    assert content_of(later)["config.json"] == b"{ }" and not hub.count("GET", "/cdn/")
    monkeypatch.setenv("SLURM_JOB_ID", "1")
    assert client.get(NAME) == copy
    monkeypatch.delenv("SLURM_JOB_ID")
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    assert client.get(NAME) == later


def test_a_crowd_fails_with_one_request_and_a_token_cures_it(client, node, hub, cache, monkeypatch):
    hub.push(FILES)
    hub.gated.add("org/model")
    monkeypatch.setenv("HF_TOKEN", "hf_wrong")
    name = f"{NAME}/config.json"
    for rank in crowd(lambda: client.get(name), 3):
        with pytest.raises(swarmcache.SourceUnreadable, match=r"is gated: accept its terms"):
            rank.result()
    assert hub.count("HEAD", "/resolve/") == 1

    monkeypatch.setenv("HF_TOKEN", TOKEN)
    answer = client.get(name, strict=True)
    assert (Path(answer).name, Path(answer).read_bytes()) == ("config.json", b"{}")
    stored = b"".join(content_of(cache).values()) + node.said().encode()
    assert TOKEN.encode() not in stored and b"hf_wrong" not in stored


def test_a_download_after_a_refusal_shows_its_progress(hub, monkeypatch):
    hub.push({"a.bin": b"a" * 3000, "b.bin": b"b" * 5000})
    hub.gated.add("org/model")
    names = [parse(NAME.encode())]
    (refusal,) = resolver.Resolver(names, Variables(os.environ)).resolve()
    assert "is gated" in str(refusal)
    assert hub.count("GET", "/tree/") == 1

    monkeypatch.setenv("HF_TOKEN", TOKEN)
    monkeypatch.setattr(resolver, "REPORT_S", 0.0)
    hub.never_stalled.add(b"a" * 3000)
    reports = set()

    def on_download(done_bytes, total_bytes):
        reports.add((done_bytes, total_bytes))
        if done_bytes >= 3000:
            hub.flowing.set()

    hub.flowing.clear()
    end_s = time.monotonic() + 4 * PATIENCE_S
    (result,) = resolver.Resolver(names, Variables(os.environ), end_s, on_download).resolve()

    assert isinstance(result, resolver.Resolved)
    assert {total_bytes for _, total_bytes in reports} == {8000}
    assert max(reports)[0] >= 3000


def test_a_commit_may_have_64_digits(client, hub, monkeypatch):
    hub.commit_algorithm = "sha256"
    commit = hub.push(FILES)

    copy = client.get(NAME, strict=True)

    assert content_of(copy) == FILES
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    assert client.get(NAME) == client.get(f"{NAME}@{commit}") == copy


def test_a_kernel_is_downloaded_into_its_own_folder(client, hub, cache):
    commit = hub.push(FILES, "org/name", kind="kernels")

    copy = client.get("hf://kernels/org/name", strict=True)

    assert content_of(copy) == content_of(cache / "kernels--org--name/snapshots" / commit) == FILES


def test_a_killed_download_is_taken_over_and_leaves_nothing(client, node, hub, cache, monkeypatch):
    hub.push(FILES)
    hub.flowing.clear()
    blobs = cache / "models--org--model/blobs"
    with subprocess.Popen([*COMMAND, "get", f"--socket={node.socket}", NAME]) as first:
        try:
            assert hub.stalled.wait(4 * PATIENCE_S)
            wait_until(lambda: len(list(blobs.glob("*.incomplete"))) >= 2, PATIENCE_S, "downloads")
            with pytest.raises(swarmcache.SourceUnreadable, match="in time"):
                client.get(NAME, timeout_s=0.2)
        finally:
            first.kill()
    wait_until(lambda: not list(blobs.glob("*.incomplete")), PATIENCE_S, "the downloader's end")
    with monkeypatch.context() as patch, pytest.raises(swarmcache.SourceUnreadable, match="lacks"):
        patch.setenv("HF_HUB_OFFLINE", "1")
        client.get(NAME)

    monkeypatch.setattr(coordination, "STALE_S", 0.2)
    waits = []

    def resume(progress):
        waits.append((progress.asked, progress.waiting_for))
        hub.flowing.set()

    assert content_of(client.get(NAME, on_progress=resume, strict=True)) == FILES
    assert waits[0][0] == NAME and waits[0][1].startswith("the download from the Hub (")


def test_a_blob_that_was_deleted_or_cut_short_is_downloaded_again(client, hub, cache):
    name = f"{NAME}@{hub.push(FILES)}"
    blobs = fill_cache(cache, FILES).parent.parent / "blobs"
    (blobs / blob_of(WEIGHTS)).unlink()
    (blobs / blob_of(b"{}")).write_bytes(b"{")
    assert content_of(client.get(name, strict=True)) == FILES
    assert hub.count("GET", "/cdn/") == 1 and not hub.count("GET", "/api/models")


def test_the_cached_commit_is_used_with_a_warning_if_the_hub_refuses(client, hub, cache):
    fill_cache(cache, FILES)
    hub.refusal = (429, {})
    for _ in range(2):
        answer = client.get(NAME, strict=True)
        assert content_of(answer) == FILES
        assert "rate limit is reached; using commit" in answer.complaints()[0]
    assert hub.count("GET", "/api/models") == 1


@pytest.mark.usefixtures("offline")
def test_only_the_selected_files_reach_the_node(client, node, cache):
    fill_cache(cache, FILES | {"model.bin": WEIGHTS[1:]})
    answer = client.get(f"{NAME}?exclude=*.bin&exclude=onnx/", strict=True)
    assert content_of(answer) == {"config.json": b"{}", "model.safetensors": WEIGHTS}
    assert sum(each["size_bytes"] for each in node.listed(cache)) == len(WEIGHTS) + 2


@pytest.mark.usefixtures("offline")
def test_without_a_daemon_the_original_is_the_snapshot(tmp_path, cache):
    snapshot = fill_cache(cache, FILES)
    with swarmcache.Client(tmp_path / "none") as client:
        answer = client.get(NAME)
    assert (answer, answer.cached, answer.asked) == (str(snapshot), False, NAME)


@pytest.mark.usefixtures("offline")
def test_commands_print_the_other_paths_and_name_the_failure(node, cache, tmp_path, capfd):
    fill_cache(cache, FILES, "datasets--org--rows")
    (plain := tmp_path / "plain").write_text("plain")
    socket = f"--socket={node.socket}"
    assert run(["get", socket, NAME, "hf://datasets/org/rows/onnx", str(plain)]) == 1
    out, err = capfd.readouterr()
    directory, file = out.splitlines()
    assert os.listdir(directory) == ["model.onnx"] and Path(file).read_text() == "plain"
    assert "'hf://org/model': the Hub cache" in err and '"hf download org/model"' in err

    assert run(["prefetch", socket, "--all", "hf://datasets/org/rows?include=*.s*", NAME]) == 1
    out, err = capfd.readouterr()
    assert "1 of 1 files" in out, err
    assert "'hf://org/model': the Hub cache" in err


@pytest.mark.usefixtures("offline")
async def test_each_call_takes_a_name(client, node, cache):
    with tarfile.open(fileobj=(data := io.BytesIO()), mode="w") as archive:
        archive.addfile(tarfile.TarInfo("member"))
    fill_cache(cache, FILES | {"a.tar": data.getvalue()})
    names = [f"{NAME}/config.json", Path(f"{NAME}/onnx")]
    paths = client.get_many(names, PATIENCE_S, strict=True)
    assert list(client.iter_files(names, strict=True)) == paths
    with client.hold(names[0], strict=True) as held:
        assert held == paths[0]
    assert os.listdir(client.extract(f"{NAME}/a.tar")) == ["member"]
    async with aio.Client(node.socket) as other:
        assert await other.get_many(names, PATIENCE_S, strict=True) == paths
        async with other.hold(names[0], strict=True) as held:
            assert held == paths[0]
        with pytest.raises(swarmcache.SourceUnreadable, match="has no 'absent'"):
            await other.get(f"{NAME}/absent")


def test_other_calls_refuse_a_name_even_if_such_a_path_exists(client, node, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "hf:/org/model").mkdir(parents=True)
    (tmp_path / "hf:/org/model/file").write_text("local")
    for refused in (client.env, lambda n: client.cp(n, "."), lambda n: client.cp("./hf:", n)):
        with pytest.raises(swarmcache.SwarmcacheError, match="expected a path"):
            refused(NAME)
    with pytest.raises(ValueError, match="expected a path"):
        fsspec.open(f"swarmcache://{NAME}/file")
    (located,) = client.locate(NAME)
    assert not located.readable and "expected a path" in located.reason
    assert content_of(client.get(f"./{NAME}")) == {"file": b"local"}


def test_a_hub_that_hangs_leaves_time_for_the_cached_commit(client, cache, monkeypatch):
    def hang(task, environ, tick):
        while not threading.Event().wait(0.01):
            tick(0)

    fill_cache(cache, FILES)
    monkeypatch.setattr(resolver, "run_task", hang)
    answer = client.get(NAME, timeout_s=2)
    assert content_of(answer) == FILES and "no answer in time" in answer.reason
