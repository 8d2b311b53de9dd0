"""Snapshots without the Hub, and the Hub cache of a job."""

import json
import os
import time
from pathlib import Path

import msgspec
import pytest

from swarmcache.errors import SourceUnreadable
from swarmcache.inputs.hub import resolver
from swarmcache.inputs.hub.jobs import Pinned, job_variables, make_hub_cache, pin
from swarmcache.inputs.hub.repository import Repository
from swarmcache.inputs.hub.tasks import Cause, Outcome
from swarmcache.inputs.hub.variables import Variables
from tests.support.inputs.mock_hub import blob_of, commit_of, content_of, fill_cache

NAME = b"hf://org/model"
FILES = {"config.json": b"{}", "model.bin": b"weights", "onnx/model.onnx": b"other"}


@pytest.fixture(autouse=True)
def without_the_extra(monkeypatch):
    monkeypatch.setattr(resolver, "find_spec", lambda _: None)
    monkeypatch.setattr(resolver, "run_task", lambda *_: pytest.fail("the Hub was asked"))


@pytest.fixture
def cache(tmp_path):
    return tmp_path / "hub"


@pytest.fixture
def environ(tmp_path):
    return {"HOME": str(tmp_path / "home"), "HF_HOME": str(tmp_path)}


def content(pinned):
    return content_of(os.fsdecode(pinned.original))


@pytest.mark.parametrize("tree", [True, False])
def test_a_complete_snapshot_needs_no_library(cache, environ, tree):
    snapshot = fill_cache(cache, FILES, tree=tree)
    pinned = pin(NAME, environ)
    assert (pinned.original, pinned.commit, pinned.warning) == (bytes(snapshot), snapshot.name, "")
    assert msgspec.json.decode(msgspec.json.encode(pinned), type=Pinned) == pinned


def test_a_partial_snapshot_serves_only_the_names_that_it_has(cache, environ):
    fill_cache(cache, FILES, without=["onnx/model.onnx"])
    with pytest.raises(SourceUnreadable, match=r"lacks onnx/model.onnx.*swarmcache\[hub\]"):
        pin(NAME, environ)
    assert content(pin(NAME + b"?exclude=onnx/", environ)).keys() == {"config.json", "model.bin"}
    with pytest.raises(SourceUnreadable, match="select no file"):
        pin(NAME + b"?include=*.gguf", environ)


@pytest.mark.parametrize("patterns", [b"", b"?exclude=*.txt"])
def test_a_caller_that_accepts_a_part_gets_the_files_that_are_there(cache, environ, patterns):
    fill_cache(cache, FILES | {"README.md": b"text"}, without=["README.md"])

    pinned = pin(NAME + patterns, environ, accepts_part=True)

    assert content(pinned) == FILES and "lacks README.md" in pinned.warning
    with pytest.raises(SourceUnreadable, match="lacks README"):
        pin(NAME + b"/README.md", environ, accepts_part=True)


def test_the_remedy_does_not_depend_on_the_name_of_the_missing_file(cache, environ):
    fill_cache(cache, FILES | {"it": b"Italian"}, without=["it"])
    with pytest.raises(SourceUnreadable, match="exclude=GLOB"):
        pin(NAME, environ)


@pytest.mark.parametrize("variable", ["HF_HUB_OFFLINE", "TRANSFORMERS_OFFLINE"])
def test_the_variable_that_forbids_a_download_is_named(environ, variable):
    with pytest.raises(SourceUnreadable, match=f"lacks it, and {variable} is set"):
        pin(NAME, environ | {variable: "1"})


@pytest.mark.parametrize(("hangs_after_s", "asked"), [(0.0, "ac"), (3600.0, "abc")])
def test_a_hub_that_hangs_is_awaited_once_for_the_names_in_the_cache(
    cache, environ, monkeypatch, hangs_after_s, asked
):
    tasks = []

    def unreachable(task, *_):
        tasks.append(task.repository)
        return Outcome(time.time(), "", Cause.UNREACHABLE, "TimeoutError")

    for name, value in {"run_task": unreachable, "find_spec": bool, "_hanging": {}}.items():
        monkeypatch.setattr(resolver, name, value)
    monkeypatch.setattr(resolver, "HANGS_AFTER_S", hangs_after_s)
    for name in "ab":
        fill_cache(cache, FILES, f"models--org--{name}")
        assert "cannot be reached" in pin(f"hf://org/{name}".encode(), environ).warning
    with pytest.raises(SourceUnreadable, match="cannot be reached"):
        pin(b"hf://org/c", environ)

    assert tasks == [f"org/{name}" for name in asked]


def test_without_a_tree_lost_shards_and_blobs_are_noticed(cache, environ):
    index = json.dumps({"weight_map": {"a": "1.bin", "b": "2.bin"}}).encode()
    files = {"x/m.index.json": index, "x/1.bin": b"1", "x/2.bin": b"2"}
    blobs = fill_cache(cache, files, tree=False, without=["x/2.bin"]).parent.parent / "blobs"
    (blobs / blob_of(b"1")).rename(blobs / f"{blob_of(b'1')}.incomplete")
    with pytest.raises(SourceUnreadable, match=r"lacks x/1.bin, x/2.bin"):
        pin(NAME, environ)
    assert "has not finished" in pin(NAME + b"/x/m.index.json", environ).warning


def test_a_read_only_cache_is_not_written_and_a_job_keeps_its_commit(cache, environ, monkeypatch):
    monkeypatch.setattr(Repository, "is_writable", lambda _: False)  # as it is, unless we are root
    fill_cache(cache, FILES)
    before, environ["LSB_JOBID"] = set(cache.rglob("*")), "1"
    assert content(pin(NAME + b"?include=*.json", environ)) == {"config.json": b"{}"}
    assert set(cache.rglob("*")) == before
    with pytest.raises(SourceUnreadable, match="read-only"):
        pin(NAME + b"@v2", environ)
    fill_cache(cache, {"new": b""})
    assert content(pin(NAME, environ)) == FILES
    assert content(pin(NAME, environ | {"LSB_JOBID": "2"})) == {"new": b""}


def test_a_view_that_lost_a_link_is_repaired(cache, environ):
    fill_cache(cache, FILES)
    os.unlink(pin(NAME + b"?include=*.json", environ).original + b"/config.json")
    assert content(pin(NAME + b"?include=*.json", environ)) == {"config.json": b"{}"}


def by_name(cache, repository, file, revision="main"):
    from huggingface_hub import try_to_load_from_cache

    return Path(try_to_load_from_cache(repository, file, cache, revision)).read_bytes()


def test_a_jobs_cache_leads_to_the_copies_and_to_all_else(cache, environ, tmp_path):
    fill_cache(cache, old := {"config.json": b"old"})
    fill_cache(cache, FILES)
    fill_cache(cache, {"a": b"second"}, "models--org--second")
    fill_cache(cache, {"a": b"unpinned"}, "models--org--unpinned")
    fill_cache(tmp_path / "st", {"a": b"library"}, "models--org--library")
    environ["SENTENCE_TRANSFORMERS_HOME"] = str(tmp_path / "st")
    pins = [pin(NAME + b"?include=*.bin", environ), pin(b"hf://org/second/a", environ)]
    before, local = content_of(cache), bytes(tmp_path / "local")
    variables = job_variables(pins, local, environ)
    ours, library = variables["HF_HUB_CACHE"], variables["SENTENCE_TRANSFORMERS_HOME"]

    make_hub_cache(local, [(each, each.original) for each in pins])
    assert by_name(ours, "org/model", "model.bin") == b"weights"
    (copy := tmp_path / "model.bin").write_bytes(b"copy")
    make_hub_cache(local, [(pins[0], bytes(tmp_path)), (pins[1], bytes(copy))])
    assert content_of(cache) == before
    fill_cache(cache, {"config.json": b"later"})

    assert by_name(ours, "org/model", "model.bin") == by_name(ours, "org/second", "a") == b"copy"
    assert by_name(library, "org/model", "model.bin", commit_of(FILES)) == b"copy"
    assert by_name(ours, "org/model", "config.json") == b"{}"
    assert by_name(ours, "org/model", "config.json", commit_of(old)) == b"old"
    assert by_name(ours, "org/unpinned", "a") == b"unpinned"
    assert by_name(library, "org/library", "a") == b"library"
    assert pin(NAME, environ | variables).original == bytes(
        cache / "models--org--model/snapshots" / commit_of(FILES)
    )


def test_a_job_is_offline_if_it_finds_a_pinned_model_and_the_user_has_not_chosen(cache, environ):
    fill_cache(cache, FILES)
    fill_cache(cache, FILES, "datasets--org--rows")
    model, dataset = pin(NAME, environ), pin(b"hf://datasets/org/rows", environ)

    def offline(pinned, directory, **more):
        return job_variables([pinned], directory, environ | more).get("HF_HUB_OFFLINE")

    assert offline(model, b"/local") == offline(model, None) == "1"
    assert offline(model, b"/local", HF_HUB_OFFLINE="0") is None
    assert offline(model, None, TRANSFORMERS_CACHE="/other") is None
    assert offline(dataset, b"/local") is None


def test_a_job_submitted_from_inside_run_inherits_neither_cache_nor_commit(cache, environ):
    fill_cache(cache, FILES)
    environ["SLURM_JOB_ID"] = "1"
    environ |= job_variables([pin(NAME, environ)], b"/gone\xff", environ)
    assert job_variables([], None, environ) == {}
    fill_cache(cache, {"new": b""})
    environ["SLURM_JOB_ID"] = "2"
    assert not Variables(environ).offline and content(pin(NAME, environ)) == {"new": b""}
    assert job_variables([], None, environ) == {"HF_HUB_CACHE": str(cache), "HF_HUB_OFFLINE": ""}
