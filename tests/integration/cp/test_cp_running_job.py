"""``cp -r`` beside a job that saves, renames and rotates checkpoints at each step of the copy.

The model: a directory that appears has what its source had at the end, and any other is named in a
message. A job that keeps adding files gets what it had at the start, and no error.
``CP_SEEDS=100:1000`` runs further seeds.
"""

import itertools
import os
import random
import shutil

import pytest

from swarmcache.client.cp import source_changes
from tests.integration.cp.test_cp_checkpoints import (
    SHARD_BYTES,
    append,
    cp,
    errors,
    hidden,
    once_at,
    replace,
    visible,
)

FIRST_SEED, END_SEED = map(int, os.environ.get("CP_SEEDS", "0:60").split(":"))
QUICK_SEEDS = 12
SEEDS = [
    pytest.param(seed, marks=[pytest.mark.slow] if seed >= QUICK_SEEDS else [])
    for seed in range(FIRST_SEED, END_SEED)
]
DATA = bytes(SHARD_BYTES)


@pytest.fixture(autouse=True)
def _quick_and_repeatable(monkeypatch):
    monkeypatch.setattr("swarmcache.base.side_by_side.CALLS_MAX", 1)
    monkeypatch.setattr(source_changes, "PAUSE_MAX_S", 0.0)
    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, lambda _: None)


@pytest.fixture
def out(tmp_path):
    (tmp_path / "out").mkdir()
    return tmp_path / "out"


@pytest.fixture(params=["existing", "new"])
def target(request, tmp_path):
    if request.param == "existing":
        (tmp_path / "results").mkdir()
    return tmp_path / "results"


class Training:
    """A seeded job. Each item of ``steps`` makes one change to its directory."""

    def __init__(self, top, chance):
        self.top = top
        self.saved = {}  # the content of each complete checkpoint, by name
        self.steps = self._train()
        self._chance = chance
        self._renames_directory = chance.random() < 0.3
        self._renames_files = chance.random() < 0.4
        self._kept = chance.choice([2, 3, 1000])

    def advance(self, count):
        for _ in itertools.islice(self.steps, count):
            pass

    def _train(self):
        for number in itertools.count(100):
            name = f"step-{number}"
            yield from self._save(name)
            replace(self.top / "latest", name.encode())
            append(self.top / "train.log", b"saved\n")
            yield

            if (old := self.top / f"step-{number - self._kept}").exists():
                shutil.rmtree(old)
                yield

    def _save(self, name):
        directory = self.top / (f"tmp-{name}" if self._renames_directory else name)
        directory.mkdir()
        yield

        shards = [f"shard-{number}.pt" for number in range(self._chance.randint(1, 3))]
        for file in [*shards, "state.json"]:
            path = directory / (f"{file}.tmp" if self._renames_files else file)
            path.write_bytes(DATA + name.encode() if file in shards else name.encode())
            yield
            if file in shards and self._chance.random() < 0.3:
                append(path, DATA)
                yield
            path.rename(directory / file)

        self.saved[name] = visible(directory)
        directory.rename(self.top / name)


def messages_about(outcomes, path):
    """The errors and notes for a path and for the directories above it."""
    names = {bytes(each) for each in (path, *path.parents)}
    found = (each for each in outcomes if os.path.normpath(each.destination) in names)
    return [text for each in found for text in (each.error, *each.notes) if text]


@pytest.mark.parametrize("seed", SEEDS)
def test_a_directory_appears_complete_or_is_withheld_with_a_message(out, target, seed):
    chance = random.Random(seed)
    job = Training(out, chance)
    job.advance(chance.randint(8, 20))
    changes = chance.choice([3, 6, 12, 1000])
    job.steps = itertools.islice(job.steps, changes)

    outcomes = cp(f"{out}/.", target, on_progress=lambda _: job.advance(chance.randint(0, 2)))

    for source in out.glob("*step-*"):
        copy = target / source.name
        if copy.exists():
            assert visible(source).items() <= visible(copy).items()
        else:
            assert messages_about(outcomes, copy)

    if (target / "latest").exists():
        name = (target / "latest").read_text()
        assert job.saved[name].items() <= visible(target / name).items()
    assert hidden(target.parent) == []


def add_files(directory, name):
    """Yield after each write of a job that never pauses, and always has a file half written."""
    for number in itertools.count():
        path = directory / name.format(number)
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(DATA)
        yield
        append(path, DATA)


@pytest.mark.parametrize("name", ["{}.png", "epoch{}.png", "step-{}/model.pt"])
def test_a_job_that_keeps_adding_files_gets_what_it_had_and_no_error(out, target, name):
    (samples := out / "samples").mkdir()
    (samples / "first").write_bytes(DATA)
    (out / "latest").write_text("first")
    before, writes, is_listed = visible(out), add_files(samples, name), []

    def go_on(progress):
        is_listed.append(progress.source.endswith(b"first"))
        if any(is_listed):
            next(writes)

    outcomes = cp(f"{out}/.", target, on_progress=go_on)

    assert errors(outcomes) == {}
    assert before.items() <= visible(target).items() <= visible(out).items()
    for missing in visible(out).keys() - visible(target).keys():
        assert messages_about(outcomes, target / missing)


@pytest.fixture
def saving(out):
    """A checkpoint whose save has begun, beside an older one."""
    for name in ("step-1", "step-2"):
        (out / name).mkdir()
        (out / name / "model.pt").write_bytes(DATA)
    os.utime(out / "step-1/model.pt", (1, 1))
    (out / "latest").write_text("step-1")
    return out / "step-2"


def test_a_save_that_ends_during_the_copy_arrives_whole(out, saving, target):
    (saving / "state.json").write_text("saving")
    (saving / "best").symlink_to("nothing")

    def finish():
        (saving / "optimizer").mkdir()
        (saving / "optimizer/0.pt").write_bytes(DATA)
        (saving / "best").unlink()
        (saving / "best").symlink_to("optimizer")
        replace(saving / "state.json", b"done")

    outcomes = cp(f"{out}/.", target, on_progress=once_at(b"2/model.pt", finish))

    assert visible(target) == visible(out)
    assert [each for each in outcomes if each.error or each.notes] == []


def test_a_save_that_does_not_end_is_withheld_with_an_error(out, saving, tmp_path):
    (target := tmp_path / "results").mkdir()

    def write_on(progress):
        if b"step-2" in progress.source:
            append(saving / "optimizer.pt", DATA)

    outcomes = cp(f"{out}/.", target, on_progress=write_on)

    assert set(errors(outcomes)) == {"optimizer.pt", "step-2", "latest"}
    assert os.listdir(target) == ["step-1"]


def test_a_marker_keeps_its_earlier_version_if_its_checkpoint_is_withheld(out, saving, target):
    def save_another(progress):
        if progress.source.endswith(b"2/model.pt") and not (out / "step-3").exists():
            (out / "step-3").mkdir()
            (out / "step-3/model.pt").write_bytes(DATA)
            replace(out / "latest", b"step-3")
        if (out / "step-3").exists():
            append(out / "step-3/scores.bin", DATA)

    outcomes = cp(f"{out}/.", target, on_progress=save_another)

    assert errors(outcomes) == {}
    assert sorted(os.listdir(target)) == ["latest", "step-1", "step-2"]
    assert (target / "latest").read_text() == "step-1"
    assert messages_about(outcomes, target / "step-3")


@pytest.mark.parametrize("has_later_file", [False, True])
def test_an_earlier_version_arrives_only_beside_the_files_of_its_time(
    saving, tmp_path, has_later_file
):
    def overwrite(_):
        replace(saving / "model.pt", os.urandom(SHARD_BYTES))
        if has_later_file and not (saving / "optimizer.pt").exists():
            (saving / "optimizer.pt").write_bytes(DATA)

    outcomes = cp(saving, tmp_path / "copy", on_progress=overwrite)

    if has_later_file:
        assert "model.pt" in errors(outcomes) and not (tmp_path / "copy").exists()
    else:
        assert errors(outcomes) == {} and visible(tmp_path / "copy") == {"model.pt": DATA}
        assert messages_about(outcomes, tmp_path / "copy/model.pt")


def test_a_part_of_a_late_save_replaces_no_part_of_an_earlier_one(out, saving, tmp_path):
    (last := tmp_path / "results/last").mkdir(parents=True)
    for name in ("model.pt", "optimizer.pt"):
        (last / name).write_text("earlier")
    before = visible(last)

    def save_last(progress):
        if progress.source.endswith(b"2/model.pt"):
            (out / "last").mkdir()
            (out / "last/model.pt").write_bytes(DATA)
        if (out / "last").exists():
            append(out / "last/optimizer.pt", DATA)

    outcomes = cp(f"{out}/.", last.parent, on_progress=save_last)

    assert (errors(outcomes), visible(last)) == ({}, before)
    assert messages_about(outcomes, last / "model.pt")
