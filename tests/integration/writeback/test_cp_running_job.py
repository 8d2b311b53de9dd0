"""``cp -r`` beside a job that saves, renames and rotates checkpoints at each step of the copy.

The generated jobs and their rules are in ``tests/support/writeback/running_job.py``.
``CP_SEEDS=100:1000`` runs further seeds.
"""

import itertools
import os
import shutil

import pytest

from swarmcache.engine.client.slot import HeldSlot
from swarmcache.writeback.logic.copy_passes import PAUSES_MAX
from swarmcache.writeback.tree import listing
from tests.support.writeback.copies import (
    SHARD_BYTES,
    append,
    cp,
    errors,
    hidden,
    keep_growing,
    once_at,
    replace,
    visible,
)
from tests.support.writeback.running_job import sync_beside_job

FIRST_SEED, END_SEED = map(int, os.environ.get("CP_SEEDS", "0:120").split(":"))
QUICK_SEEDS = 6
SEEDS = [
    pytest.param(seed, marks=[pytest.mark.slow] if seed >= QUICK_SEEDS else [])
    for seed in range(FIRST_SEED, END_SEED)
]
DATA = bytes(SHARD_BYTES)
RUN_NAMES = ["bert_epoch3", "model_a", "backwardFacingStep2D"]


@pytest.fixture(autouse=True)
def _quick_and_repeatable(monkeypatch, pauses):
    monkeypatch.setattr("swarmcache.system.side_by_side.CALLS_MAX", 1)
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


@pytest.mark.parametrize("seed", SEEDS)
def test_a_copy_beside_a_generated_job_keeps_the_rules(tmp_path, seed):
    name = RUN_NAMES[seed % len(RUN_NAMES)]

    code, broken_rules = sync_beside_job(tmp_path / "plain", seed)
    assert broken_rules == []

    assert sync_beside_job(tmp_path / "named", seed, name) == (code, [])
    assert visible(tmp_path / "named/server" / name) == visible(tmp_path / "plain/server/out")


@pytest.mark.parametrize("seed", SEEDS)
def test_an_update_beside_a_generated_job_keeps_the_rules(tmp_path, seed):
    _, broken_rules = sync_beside_job(tmp_path, seed, update=True)

    assert broken_rules == []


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
    assert visible(target) == before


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


def test_a_save_that_does_not_end_is_withheld_with_an_error(out, saving, tmp_path, pauses):
    (target := tmp_path / "results").mkdir()
    write_on = once_at(b"2/model.pt", lambda: keep_growing(saving / "optimizer.pt", pauses))

    outcomes = cp(f"{out}/.", target, on_progress=write_on)

    assert set(errors(outcomes)) == {"step-2", "latest"}
    assert os.listdir(target) == ["step-1"]


def test_a_marker_keeps_its_earlier_version_if_its_checkpoint_is_late(out, saving, target):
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


def test_an_earlier_version_does_not_arrive_beside_later_files(saving, tmp_path):
    def save_again():
        replace(saving / "model.pt", DATA + b"later")
        (saving / "optimizer.pt").write_bytes(DATA)

    outcomes = cp(saving, tmp_path / "copy", on_progress=once_at(b"model.pt", save_again))

    assert (errors(outcomes), visible(tmp_path / "copy")) == ({}, visible(saving))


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


@pytest.mark.parametrize(("trigger", "is_later"), [(b"md.xtc", True), (b"traj.trr", False)])
def test_a_replaced_checkpoint_arrives_with_its_logs(out, target, trigger, is_later):
    for name in ("md.log", "md.xtc", "state.cpt", "state_prev.cpt", "traj.trr"):
        (out / name).write_bytes(DATA)
        os.utime(out / name, (1, 1))
    before = visible(out)

    def save():
        append(out / "md.log", b"checkpoint")
        (out / "new").write_bytes(DATA + b"later")
        (out / "state.cpt").rename(out / "state_prev.cpt")
        (out / "new").rename(out / "state.cpt")

    outcomes = cp(f"{out}/.", target, on_progress=once_at(trigger, save))

    assert errors(outcomes) == {}
    assert visible(target) == (visible(out) if is_later else before)


def test_what_is_rotated_during_the_wait_for_the_slot_has_a_successor(
    out, saving, target, monkeypatch
):
    def rotate(_):
        if saving.exists():
            shutil.copytree(saving, out / "step-3")
            (out / "latest").write_text("step-3")
            shutil.rmtree(out / "step-1")
            shutil.rmtree(saving)
        return True

    monkeypatch.setattr(HeldSlot, "is_valid", rotate)

    assert errors(cp(f"{out}/.", target)) == {}
    assert visible(target) == visible(out)


def test_a_copy_fails_if_each_checkpoint_is_rotated_before_it_is_read(out, target):
    numbers = itertools.count()

    def rotate(_):
        for old in list(out.glob("step-*")):
            shutil.rmtree(old)
        (new := out / f"step-{next(numbers)}").mkdir()
        for name in ("model.pt", "optimizer.pt"):
            (new / name).write_bytes(DATA)

    rotate(None)
    (out / "log.csv").write_text("1")

    outcomes = cp(f"{out}/.", target, on_progress=rotate)

    assert set(errors(outcomes)) == {"step-0"}
    assert [path.name for path in target.glob("[!.]*")] == ["log.csv"]


def test_the_slot_is_kept_between_passes(out, saving, target, monkeypatch):
    events = []
    monkeypatch.setattr(HeldSlot, "begin", lambda _: events.append("asked"))
    monkeypatch.setattr(HeldSlot, "is_valid", lambda _: True)

    cp(f"{out}/.", target, on_progress=once_at(b"2/model.pt", (saving / "done").touch))

    assert (events, visible(target)) == (["asked"], visible(out))


def test_a_marker_that_moves_during_the_listing_comes_with_its_data(
    out, saving, target, monkeypatch
):
    capture = listing.capture

    def save_first(*arguments):
        shutil.copytree(saving, out / "step-3")
        replace(out / "latest", b"step-3")
        return capture(*arguments)

    monkeypatch.setattr(listing, "capture", save_first)

    assert errors(cp(f"{out}/.", target)) == {}
    assert visible(target) == visible(out)


def test_a_marker_from_memory_has_its_mode_and_mtime(out, target):
    (out / "a").touch()
    (marker := out / "latest").write_text("9")
    marker.chmod(0o640)
    os.utime(marker, (1, 1))

    cp(f"{out}/.", target, on_progress=once_at(b"/a", lambda: marker.write_text("10")))

    copy = target / "latest"
    assert (copy.read_text(), copy.stat().st_mode & 0o777, copy.stat().st_mtime) == ("9", 0o640, 1)


def test_the_removal_of_the_only_source_is_an_error(saving, target):
    (saving / "optimizer.pt").write_bytes(DATA)

    outcomes = cp(saving, target, on_progress=once_at(b"model.pt", lambda: shutil.rmtree(saving)))

    assert (set(errors(outcomes)), visible(target)) == ({"step-2"}, {})


@pytest.mark.parametrize("ends", [True, False])
def test_a_directory_that_may_be_one_checkpoint_is_completed(out, tmp_path, pauses, ends):
    (model := out / "final_model").mkdir()
    (model / "a").write_bytes(DATA)
    before = visible(out)
    save = once_at(b"/a", lambda: keep_growing(model / "b", [] if ends else pauses))

    outcomes = cp(out, tmp_path / "copy", on_progress=save)

    assert (errors(outcomes), hidden(tmp_path)) == ({}, [])
    assert visible(tmp_path / "copy") == (visible(out) if ends else before)
    assert any(each.notes for each in outcomes) != ends


def test_a_repeat_completes_a_destination_after_a_signal_between_passes(out, saving, tmp_path):
    target = tmp_path / "copy"

    def save_and_interrupt(_):
        (saving / "done").touch()
        if target.exists():
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        cp(out, target, on_progress=save_and_interrupt)
    cp(out, target)

    assert (visible(target), hidden(tmp_path)) == (visible(out), [])


def test_an_empty_file_that_is_touched_holds_back_nothing(out, target):
    for name in ("a", "heartbeat"):
        (out / name).touch()
    before = visible(out)
    if not target.exists():  # a new directory is completed
        before["late"] = b""

    def go_on():
        os.utime(out / "heartbeat", (1, 1))
        (out / "late").touch()

    outcomes = cp(f"{out}/.", target, on_progress=once_at(b"/a", go_on))

    assert (errors(outcomes), visible(target)) == ({}, before)


def at_each_copy_of(suffix, action):
    """A progress callback that runs ``action(number)`` whenever such a file's copy begins."""
    seen = set()

    def on_progress(progress):
        if progress.source.endswith(suffix) and progress.index not in seen:
            seen.add(progress.index)
            action(len(seen))

    return on_progress


@pytest.mark.parametrize("name", ["out", *RUN_NAMES])
@pytest.mark.parametrize("checkpoint", ["checkpoint-500/model.pt", "last.ckpt"])
@pytest.mark.parametrize("is_nested", [False, True])
def test_a_busy_run_of_any_name_delivers_its_checkpoint(out, target, name, checkpoint, is_nested):
    (run := out / name).mkdir()
    (run / checkpoint).parent.mkdir(exist_ok=True)
    (run / "samples").mkdir()
    for file in (checkpoint, "metrics.json"):
        (run / file).write_bytes(DATA)
    if target.exists():
        (target / name / checkpoint).parent.mkdir(parents=True)
        (target / name / checkpoint).write_text("from an earlier sync")
    else:
        target.mkdir()

    def go_on(number):
        replace(run / "metrics.json", DATA + bytes(number))
        (run / f"samples/{number}.png").write_bytes(DATA)

    on_progress = at_each_copy_of(checkpoint.encode(), go_on)
    outcomes = cp(f"{out}/." if is_nested else run, target, on_progress=on_progress)

    assert errors(outcomes) == {}
    assert (target / name / checkpoint).read_bytes() == DATA


@pytest.mark.parametrize(
    ("name", "inner"), [("checkpoint-500", "global_step500"), ("bert_epoch3", "logs")]
)
def test_a_directory_that_is_withheld_for_its_name_has_a_way_round(out, tmp_path, name, inner):
    (out / name / inner).mkdir(parents=True)
    (out / name / "samples").mkdir()
    (out / name / "weights").write_bytes(DATA)
    (copy := tmp_path / "copy").mkdir()
    numbers = itertools.count()

    def add_file(_):
        (out / name / "samples" / str(next(numbers))).touch()

    message = errors(cp(out / name, copy, on_progress=add_file))[name]
    assert "its name" in message and "cp -r SRC/* DST" in message
    assert os.listdir(copy) == []

    assert errors(cp(*(out / name).iterdir(), copy, on_progress=add_file)) == {}
    assert (copy / "weights").read_bytes() == DATA


@pytest.fixture
def solving(out):
    """A solver's time directory whose save has begun, beside an older one."""
    for name in ("0.1", "0.2"):
        (out / name).mkdir()
        (out / name / "U").write_bytes(DATA)
    return out / "0.2"


def incomplete(outcomes):
    noted = (each for each in outcomes if any("may be incomplete" in note for note in each.notes))
    return [os.path.basename(each.destination).decode() for each in noted]


def test_a_time_directory_is_completed_beside_one_that_never_rests(out, solving, target, pauses):
    (out / "samples").mkdir()
    writes = add_files(out / "samples", "{}.png")
    pauses.append(lambda: next(writes))

    def finish():
        (solving / "p").write_bytes(DATA)
        next(writes)

    outcomes = cp(f"{out}/.", target, on_progress=once_at(b"0.1/U", finish))

    assert (errors(outcomes), incomplete(outcomes)) == ({}, ["samples"])
    assert visible(target / "0.2") == visible(solving)


def test_a_save_that_goes_on_in_the_further_pass_gets_a_note(out, solving, target):
    callbacks = [
        once_at(b"0.1/U", lambda: (solving / "p").write_bytes(DATA)),
        once_at(b"0.2/p", lambda: (solving / "phi").write_bytes(DATA)),
    ]

    outcomes = cp(f"{out}/.", target, on_progress=lambda at: [each(at) for each in callbacks])

    assert (errors(outcomes), incomplete(outcomes)) == ({}, ["0.2"])


def test_a_later_save_that_the_further_pass_divides_gets_a_note(out, solving, tmp_path):
    (target := tmp_path / "results").mkdir()

    def begin_next():
        (solving / "p").write_bytes(DATA)
        (out / "0.3").mkdir()
        (out / "0.3/U").write_bytes(DATA)

    callbacks = [once_at(b"0.1/U", begin_next), once_at(b"0.3/U", (out / "0.3/p").touch)]
    outcomes = cp(f"{out}/.", target, on_progress=lambda at: [each(at) for each in callbacks])

    assert (errors(outcomes), incomplete(outcomes)) == ({}, ["0.3"])


@pytest.mark.parametrize(
    ("later", "captures_max"),
    [*itertools.product([b"", b"step 2", b"step 10"], [0, 1]), (b"\0step 10", 1)],
)
def test_a_status_file_that_is_rewritten_withholds_nothing(
    out, target, monkeypatch, later, captures_max
):
    monkeypatch.setattr(listing, "CAPTURES_MAX", captures_max)
    (out / "last.ckpt").write_bytes(DATA)
    (status := out / "status").write_bytes(b"step 1")
    os.utime(status, (1, 1))

    rewrite = once_at(b"/status", lambda: status.write_bytes(later))
    outcomes = cp(f"{out}/.", target, on_progress=rewrite)

    assert (errors(outcomes), (target / "last.ckpt").read_bytes()) == ({}, DATA)
    assert (target / "status").read_bytes() in (b"step 1", later)


@pytest.mark.parametrize(
    ("name", "finished", "growing", "is_late"),
    [
        ("best_model", "model.safetensors", "ema.bin", False),
        ("best_model", "model.safetensors", "ema.bin", True),
        ("global_step500", "model.ckpt", "optimizer.ckpt", True),
        ("epoch_3", "model_step500.pt", "optimizer_step500.pt", True),
    ],
)
@pytest.mark.parametrize("save_s", [10, 100])
def test_a_save_in_what_is_taken_for_a_run_is_awaited(
    out, target, pauses, name, finished, growing, is_late, save_s
):
    (run := out / name).mkdir()
    (run / finished).write_bytes(DATA)
    os.utime(run / finished, (1, 1))
    if not is_late:
        (run / growing).write_bytes(DATA)
    seen_in_pauses = []

    def save_on():
        seen_in_pauses.append((target / name / finished).exists())
        if len(seen_in_pauses) < save_s:
            append(run / growing, DATA)

    pauses.append(save_on)
    begin = once_at(finished.encode(), lambda: append(run / growing, DATA))
    outcomes = cp(f"{out}/.", target, on_progress=begin)

    assert all(seen_in_pauses) and len(seen_in_pauses) <= PAUSES_MAX
    if save_s < PAUSES_MAX:
        assert (errors(outcomes), incomplete(outcomes), visible(target)) == ({}, [], visible(out))
    else:
        assert (incomplete(outcomes), os.listdir(target / name)) == ([name], [finished])
        assert set(errors(outcomes)) == (set() if is_late else {growing})


def test_a_named_link_delivers_the_successor_of_a_rotated_checkpoint(out, tmp_path):
    def save(top, name):
        for old in top.glob("*.ckpt"):
            old.unlink()
        (top / name).write_bytes(DATA + name.encode())
        (top / "last.ckpt").symlink_to(name)

    (run := tmp_path / "run").mkdir()
    save(run, "1.ckpt")
    save(out, "2.ckpt")
    (out / "0.dat").write_bytes(DATA)

    rotate = once_at(b"0.dat", lambda: save(out, "30.ckpt"))
    assert errors(cp(*sorted(out.iterdir()), run, on_progress=rotate)) == {}

    assert (run / "last.ckpt").read_bytes() == DATA + b"30.ckpt"
    assert (run / "1.ckpt").read_bytes() == DATA + b"1.ckpt"
