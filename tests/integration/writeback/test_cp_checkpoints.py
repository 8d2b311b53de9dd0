"""``cp -r`` publishes no marker that points to an incomplete checkpoint."""

import errno
import os
import random
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import fsspec
import pytest

import swarmcache
from swarmcache.engine.client.files.exchanges import TINY_FILE_MAX_BYTES
from swarmcache.tools.doctor.clean import clean
from swarmcache.values.locations import COPY_PREFIX
from swarmcache.writeback import source_changes, temp_files
from swarmcache.writeback.main import run_cp
from swarmcache.writeback.source_changes import GROWN
from swarmcache.writeback.tree import publishing, staging
from tests.support.disk_helpers import as_stranger, needs_root
from tests.support.local_daemons import PACKAGE_PARENT, LocalDaemons
from tests.support.writeback.copies import (
    SHARD_BYTES,
    append,
    cp,
    errors,
    hidden,
    keep_growing,
    once_at,
    replace,
    save,
    visible,
)


def assert_resumable(run):
    named = {(run / "latest").read_text(), os.readlink(run / "best")}
    for step in named | {path.name for path in run.glob("step*")}:
        assert (run / step / ".metadata").exists()
        for shard in "01":
            assert (run / step / "shards" / shard).stat().st_size == SHARD_BYTES


@pytest.fixture
def local(tmp_path):
    for step in (2, 3):
        save(tmp_path / "local" / "run", step)
    return tmp_path / "local" / "run"


@pytest.fixture
def remote(tmp_path):
    save(tmp_path / "server" / "run", 1)
    return tmp_path / "server" / "run"


@pytest.fixture
def one_at_a_time(monkeypatch):
    """For a test that acts between the reads of two files."""
    monkeypatch.setattr("swarmcache.system.side_by_side.CALLS_MAX", 1)


@pytest.mark.parametrize("by_pattern", [False, True])
@pytest.mark.usefixtures("overlapping")
def test_the_destination_is_resumable_around_every_rename(local, remote, monkeypatch, by_pattern):
    rename, published = os.rename, []

    def checked(source, target):
        assert_resumable(remote)
        rename(source, target)
        published.append(os.path.basename(target))

    monkeypatch.setattr(os, "rename", checked)
    outcomes = cp(*sorted(local.glob("[ls]*")), remote) if by_pattern else cp(local, remote.parent)

    assert errors(outcomes) == {}
    assert published[:3] == [b"step2", b"step3", b"latest"]
    assert (remote / "latest").read_text() == "step3"
    assert hidden(remote) == []
    assert (remote / "step2").stat().st_mtime_ns == (local / "step2").stat().st_mtime_ns


@pytest.mark.parametrize("seed", range(25))
@pytest.mark.usefixtures("overlapping")
def test_a_failure_of_any_call_leaves_a_resumable_destination(local, remote, monkeypatch, seed):
    chance = random.Random(seed)
    name = chance.choice(["mkdir", "fsync", "rename", "symlink", "open", "pwrite", "scandir"])
    call, left = getattr(os, name), [chance.randrange(2 if name == "symlink" else 6)]

    def failing(*arguments, **options):
        left[0] -= 1
        if left[0] == -1:
            raise OSError(errno.ENOSPC, "No space left on device")
        return call(*arguments, **options)

    with monkeypatch.context() as patch:
        patch.setattr(os, name, failing)
        outcomes = cp(local, remote.parent)

    assert_resumable(remote)
    assert errors(outcomes) or visible(local).items() <= visible(remote).items()
    assert errors(cp(local, remote.parent)) == {}
    assert visible(local).items() <= visible(remote).items()


@pytest.mark.usefixtures("overlapping")
def test_files_in_an_existing_directory_are_published_oldest_first(tmp_path, monkeypatch):
    (tmp_path / "local" / "sub").mkdir(parents=True)
    (tmp_path / "remote" / "sub").mkdir(parents=True)
    files = [("z", 1, 1), ("sub/y", 2, 1), ("x", 3, 9), (".metadata", 3, 1), ("sub/a", 4, 1)]
    for name, second, size_bytes in files:
        (tmp_path / "local" / name).write_bytes(bytes(size_bytes))
        os.utime(tmp_path / "local" / name, (second, second))
    (tmp_path / "local" / "link").symlink_to("z")
    os.utime(tmp_path / "local" / "link", (0, 0), follow_symlinks=False)
    rename, published = os.rename, []
    monkeypatch.setattr(os, "rename", lambda a, b: (rename(a, b), published.append(b)))

    cp(f"{tmp_path}/local/.", tmp_path / "remote")

    expected = [name for name, _, _ in files] + ["link"]
    assert published == [bytes(tmp_path / "remote" / name) for name in expected]


def test_a_directory_is_synced_before_its_markers_and_at_the_end(tmp_path, monkeypatch):
    for top in ("local", "remote"):
        (tmp_path / top).mkdir()
    sizes = {"0": SHARD_BYTES, "1": SHARD_BYTES, "a": 1, "b": 1, "index": SHARD_BYTES}
    for second, (name, size_bytes) in enumerate(sizes.items()):
        (tmp_path / "local" / name).write_bytes(bytes(size_bytes))
        os.utime(tmp_path / "local" / name, (second, second))
    rename, calls = os.rename, []
    monkeypatch.setattr(os, "rename", lambda a, b: (rename(a, b), calls.append(b.split(b"/")[-1])))
    monkeypatch.setattr(publishing, "sync_directory", lambda _: calls.append(b"SYNC"))

    assert errors(cp(f"{tmp_path}/local/.", tmp_path / "remote")) == {}

    assert calls == b"0 1 SYNC a b SYNC index SYNC".split()


def test_a_failed_final_sync_is_an_error(local, remote, monkeypatch):
    def sync(_):
        if os.readlink(remote / "best") == "step3":
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr(publishing, "sync_directory", sync)

    assert "cannot sync" in errors(cp(local, remote.parent))["run"]


@pytest.mark.parametrize("names", [["best", "latest"], ["best"], ["best/", "latest"], ["."]])
def test_a_named_link_is_followed_with_a_notice(local, tmp_path, capsys, names):
    (copy := tmp_path / "copy").mkdir()
    sources = [f"{local}/{name}" for name in names]

    assert run_cp(lambda on_progress: cp(*sources, copy), progress=False) == 0

    assert (copy / "best").is_symlink() == (names == ["."])
    notice = f"'{copy}/best': its source is a symbolic link, which is followed"
    assert (notice in capsys.readouterr().err) == ("best" in names)


@pytest.mark.usefixtures("overlapping")
def test_an_interruption_changes_nothing(local, remote):
    before = visible(remote.parent)

    def interrupt(progress):
        if progress.source.endswith(b"step3/shards/1"):
            raise KeyboardInterrupt

    for destination in (remote.parent, remote.parent / "new"):
        with pytest.raises(KeyboardInterrupt):
            cp(local, destination, on_progress=interrupt)
        assert (visible(remote.parent), hidden(remote.parent)) == (before, [])


@pytest.mark.usefixtures("one_at_a_time")
def test_a_checkpoint_that_is_removed_during_the_copy_does_not_appear(local, remote):
    rotate = once_at(b"step3/.metadata", lambda: shutil.rmtree(local / "step2"))

    outcomes = cp(local, remote.parent, on_progress=rotate)

    assert errors(outcomes) == {}
    assert [each.source for each in outcomes if each.notes] == [bytes(local / "step2")]
    assert {path.name for path in remote.glob("step*")} == {"step1", "step3"}
    assert (remote / "latest").read_text() == "step3"
    assert_resumable(remote)


@pytest.mark.usefixtures("one_at_a_time")
def test_after_a_failure_only_older_new_directories_appear(local, remote):
    (local / "meta").mkdir()
    (local / "meta" / "newest").write_text("step3")
    os.utime(local / "meta", (1, 1))
    damage = once_at(b"step3/shards/1", lambda: os.truncate(local / "step3/shards/1", 1))

    found = errors(cp(local, remote.parent, on_progress=damage))

    assert set(found) == {"1", "step3", "meta", "latest", "best"}
    assert {path.name for path in remote.iterdir()} == {"step1", "step2", "latest", "best"}
    assert_resumable(remote)


@pytest.mark.usefixtures("one_at_a_time")
def test_a_checkpoint_that_is_saved_during_the_copy_is_left_with_its_markers(local, remote):
    (local / "args").write_text("copied before the marker")

    outcomes = cp(local, remote.parent, on_progress=once_at(b"args", lambda: save(local, 4)))

    assert errors(outcomes) == {}
    assert (remote / "latest").read_text() == os.readlink(remote / "best") == "step3"
    assert not (remote / "step4").exists()
    assert_resumable(remote)


@pytest.mark.usefixtures("overlapping")
@pytest.mark.parametrize("trigger", [b"latest", b"2/.metadata", b"2/shards/0", b"3/shards/1"])
def test_a_save_during_overlapping_reads_leaves_a_resumable_destination(local, remote, trigger):
    def save_another():
        shutil.copytree(local / "step3", local / "step4")
        replace(local / "latest", b"step4")

    cp(local, remote.parent, on_progress=once_at(trigger, save_another))

    assert_resumable(remote)


@pytest.mark.parametrize("size_bytes", [1, SHARD_BYTES])
@pytest.mark.usefixtures("one_at_a_time", "pauses")
def test_a_checkpoint_that_is_replaced_during_the_copy_is_not_mixed(local, remote, size_bytes):
    def save_again(content):
        for name in "012":
            replace(local / "step3" / "shards" / name, content * size_bytes)

    save_again(b"a")

    outcomes = cp(
        local, remote.parent, on_progress=once_at(b"3/shards/1", lambda: save_again(b"b"))
    )

    assert errors(outcomes) == {}
    shards = list(visible(remote / "step3/shards").values())
    assert shards in ([b"a" * size_bytes] * 3, [b"b" * size_bytes] * 3)


@pytest.mark.usefixtures("one_at_a_time")
def test_a_checkpoint_that_is_overwritten_in_place_is_withheld(local, remote):
    put_results(local, "z/last")

    def save_again():
        for name in "01":
            (local / "step3" / "shards" / name).write_bytes(bytes(SHARD_BYTES))

    outcomes = cp(local, remote.parent, on_progress=once_at(b"z/last", save_again))

    assert errors(outcomes)["0"] == "it was overwritten during the copy"
    assert not (remote / "step3").exists()
    assert_resumable(remote)


@pytest.mark.usefixtures("one_at_a_time")
def test_a_growing_log_and_a_moved_marker_withhold_nothing(local, remote):
    (local / "step3" / "train.log").write_bytes(bytes(SHARD_BYTES))

    def go_on():
        time.sleep(0.02)  # a later tick of the ctime
        replace(local / "latest", b"step2")
        with open(local / "step3" / "train.log", "ab") as log:
            log.write(b"more")

    assert errors(cp(local, remote.parent, on_progress=once_at(b"2/shards/0", go_on))) == {}
    assert (remote / "latest").read_text() == "step3"


LOGS = {
    "slurm-7.out": "\x1b[32m 10%|█\b\r".encode(),
    "job.o7": b"caf\xe9\n" * 200_000,
    "metrics.jsonl": b'{"loss": 1}\n{"lo',
    "metrics.csv": b"step,loss\r\n",
    "stderr": b"",
    "rotated.log": bytes(SHARD_BYTES),
    "events.out.tfevents.1.node": b"\x18\0\0\0",
    "run-1.wandb": b":W&B\xe1\xbe\0",
}


@pytest.mark.parametrize("name", LOGS)
@pytest.mark.parametrize("while_read", [True, False])
@pytest.mark.usefixtures("one_at_a_time")
def test_a_growing_log_is_copied_up_to_the_length_that_it_had(local, tmp_path, name, while_read):
    (log := local / name).write_bytes(LOGS[name])
    before, trigger = visible(local), name.encode() if while_read else b"3/shards/1"

    def grow(progress):
        if progress.source.endswith(trigger):
            append(log, b"more")

    outcomes = cp(local, tmp_path / "new", on_progress=grow)

    assert errors(outcomes) == {}
    assert visible(tmp_path / "new") == before
    assert [(each.source, each.notes) for each in outcomes if each.notes] == [(bytes(log), [GROWN])]


@pytest.mark.parametrize("redirection", [">", ">>", "| tee"])
@pytest.mark.parametrize("source", [".", "output"])
def test_the_output_of_a_running_program_is_copied(local, tmp_path, redirection, source):
    command, pipe = f"cat {redirection} output", subprocess.PIPE
    (log := local / "output").touch()
    with subprocess.Popen(["sh", "-c", command], cwd=local, stdin=pipe, stdout=pipe) as job:

        def step():
            size_bytes, end_s = log.stat().st_size, time.monotonic() + 60
            os.write(job.stdin.fileno(), b"step\n")
            while log.stat().st_size == size_bytes:
                assert time.monotonic() < end_s
                time.sleep(0.001)

        step()
        outcomes = cp(f"{local}/{source}", tmp_path, on_progress=once_at(b"output", step))
        job.communicate()

    assert errors(outcomes) == {}
    assert (tmp_path / "output").read_bytes() == b"step\n"
    assert [note for each in outcomes for note in each.notes] == [GROWN]


@pytest.mark.parametrize("is_open", [True, False])
def test_a_save_that_pauses_during_the_whole_copy_is_noticed(local, tmp_path, monkeypatch, is_open):
    (model := local / "model.pt").write_bytes(bytes(SHARD_BYTES))
    later = SimpleNamespace(time=time.time, sleep=lambda _: append(model, b"\0"))
    monkeypatch.setattr(source_changes, "time", later)
    monkeypatch.setattr(source_changes, "PAUSE_MAX_S", 1000.0)

    with model.open("ab" if is_open else "rb"):
        outcomes = cp(local, tmp_path / "new")

    assert (tmp_path / "new/model.pt").exists() != is_open
    assert visible(tmp_path / "new/step3") == visible(local / "step3")
    assert ("still being written" in str(errors(outcomes))) == is_open


@pytest.mark.parametrize("content", ["f", "first", "other", "another run"])
def test_a_log_that_is_rewritten_while_it_is_read_fails(local, remote, content):
    content *= SHARD_BYTES
    (log := local / "train.log").write_text("first" * SHARD_BYTES)
    os.utime(log, (1, 1))

    outcomes = cp(local, remote, on_progress=once_at(b".log", lambda: log.write_text(content)))

    assert errors(outcomes)["train.log"] == "the source was changed while it was copied"


@pytest.mark.parametrize("trigger", [b"model", b"3/shards/1"])
@pytest.mark.parametrize(
    "start", [b"", b"PK\3\4", b"\0 \0\0\0\0\0\0{" + b" " * SHARD_BYTES], ids=len
)
@pytest.mark.usefixtures("one_at_a_time")
def test_a_growing_checkpoint_is_withheld_with_its_markers(local, remote, trigger, start, pauses):
    (model := local / "step3" / "model").write_bytes(start)
    grow = once_at(trigger, lambda: keep_growing(model, pauses))

    outcomes = cp(local, remote.parent, on_progress=grow)

    assert set(errors(outcomes)) == {"model", "step3", "latest", "best"}
    assert {path.name for path in remote.glob("step*")} == {"step1", "step2"}
    assert_resumable(remote)


def put_results(top, *names):
    for name in names:
        (top / name).parent.mkdir(exist_ok=True)
        (top / name).write_bytes(bytes(SHARD_BYTES))
        os.utime(top / name, (1000, 1000))


def growing_at(trigger, file):
    """Create a binary file, and return the callback that makes it grow."""
    file.parent.mkdir(exist_ok=True)
    file.write_bytes(bytes(SHARD_BYTES))
    os.utime(file, (2000, 2000))
    return once_at(trigger, lambda: append(file, b"\0"))


@pytest.mark.parametrize("trigger", [b"md.traj", b"3/shards/1"])
@pytest.mark.parametrize("name", ["md.traj", "frames/md.traj"])
@pytest.mark.parametrize("exists", [False, True])
@pytest.mark.usefixtures("one_at_a_time")
def test_finished_results_arrive_beside_a_growing_file(local, tmp_path, trigger, name, exists):
    put_results(local, "energies.h5")
    finished = visible(local)
    del finished["latest"], finished["best"]
    target = tmp_path / "results"
    if exists:
        target.mkdir()

    outcomes = cp(f"{local}/.", target, on_progress=growing_at(trigger, local / name))

    assert (visible(target), hidden(tmp_path)) == (finished, [])
    assert set(errors(outcomes)) == {"latest", "best", *name.split("/")}
    assert errors(outcomes)["latest"] == f"withheld, because '{local}/./{name}' was not copied"
    copied = [Path(os.fsdecode(outcome.destination)) for outcome in outcomes if not outcome.error]
    assert sorted(copied) == sorted(path for path in target.rglob("*") if path.is_file())


def deliver_a_part(local, target):
    outcomes = cp(local, target, on_progress=growing_at(b"md.traj", local / "md.traj"))
    assert "md.traj" in errors(outcomes) and (target / "step3").is_dir()


@pytest.mark.parametrize("repeat", ["{local} {target}", "{local}/ {target}/", "{local}/. {target}"])
def test_a_repeat_completes_the_destination_that_got_a_part(local, tmp_path, repeat):
    target = tmp_path / "results"
    deliver_a_part(local, target)
    deliver_a_part(local, target)

    assert errors(cp(*repeat.format(local=local, target=target).split())) == {}

    assert (visible(target), hidden(tmp_path)) == (visible(local), [])
    cp(local, target)
    assert visible(target / "run") == visible(local)


def test_the_api_completes_a_destination_that_lacked_a_special_file(local, tmp_path):
    target = tmp_path / "results"
    os.mkfifo(local / "pipe")
    with swarmcache.Client("/nonexistent/daemon.sock") as client:
        with pytest.raises(swarmcache.CopyFailed):
            client.cp(local, target)
        (local / "pipe").unlink()

        assert client.cp(local, target) == str(target)

    assert (visible(target), hidden(tmp_path)) == (visible(local), [])


def test_other_copies_go_into_an_unfinished_destination(local, remote, tmp_path):
    target = tmp_path / "results"
    deliver_a_part(local, target)

    cp(remote, target)
    assert visible(target / "run") == visible(remote)

    cp(local, remote / "latest", target)
    assert (target / "run/md.traj").exists() and not (target / "md.traj").exists()
    assert len(hidden(target)) == 1


@needs_root
def test_the_mark_of_another_user_does_not_redirect_a_copy(local, tmp_path):
    target = tmp_path / "results"
    deliver_a_part(local, target)
    os.chown(*hidden(target), 12345, 12345)

    cp(local, target)

    assert visible(target / "run") == visible(local)


@pytest.mark.usefixtures("one_at_a_time")
def test_what_may_belong_to_a_growing_file_is_withheld(local, remote):
    put_results(local, "part1.dat", "parts.index", "state.h5", "later/a", "17/a.dat")
    os.utime(local / "later/a", (3000, 3000))
    (remote / "state.h5").write_text("of the former save")
    before = visible(remote)
    callbacks = [growing_at(b"3/shards/1", local / name) for name in ("part2.dat", "17/b.dat")]

    cp(local, remote.parent, on_progress=lambda progress: [grow(progress) for grow in callbacks])

    shutil.rmtree(remote / "step2")
    shutil.rmtree(remote / "step3")
    assert visible(remote) == before


@pytest.mark.parametrize(("source", "target"), [("step3/.", "out"), (".", "checkpoint-9")])
@pytest.mark.usefixtures("one_at_a_time")
def test_a_directory_that_is_named_as_a_checkpoint_is_never_divided(
    local, remote, source, target, pauses
):
    grow = growing_at(b"shards/1", local / source / "state.bin")
    pauses.append(lambda: append(local / source / "state.bin", b"\0"))

    outcomes = cp(f"{local}/{source}", remote / target, on_progress=grow)

    assert "still being written" in errors(outcomes)["state.bin"]
    assert not (remote / target).exists()


@pytest.mark.usefixtures("one_at_a_time")
def test_a_large_marker_comes_with_what_it_points_to(local, remote):
    (local / "z").mkdir()
    replace(local / "z" / "index", b"old".ljust(SHARD_BYTES))

    def save_another():
        (local / "new").write_bytes(bytes(SHARD_BYTES))
        replace(local / "z" / "index", b"new".ljust(SHARD_BYTES))

    assert errors(cp(local, remote.parent, on_progress=once_at(b"2/shards/0", save_another))) == {}
    assert (remote / (remote / "z" / "index").read_text().strip()).exists()


def test_ranks_that_create_the_same_directory_are_merged(tmp_path):
    for rank in "01":
        (tmp_path / rank / "step" / "shards").mkdir(parents=True)
        (tmp_path / rank / "step" / "shards" / rank).write_text(rank)
        (tmp_path / rank / "step" / "config").write_text(rank)
        os.utime(tmp_path / rank / "step" / "config", (1, 1))
    (server := tmp_path / "server").mkdir()

    other = once_at(b"shards/0", lambda: cp(tmp_path / "1" / "step", server))
    outcomes = cp(tmp_path / "0" / "step", server, on_progress=other)

    assert errors(outcomes) == {}
    assert sorted(os.listdir(server / "step" / "shards")) == ["0", "1"]
    assert (server / "step" / "config").read_text() == "0"
    assert (server / "step" / "config").stat().st_mtime > 1  # a node may have cached the other
    assert hidden(server) == []


def test_a_missing_source_withholds_only_what_could_be_its_marker(local, remote):
    sources = [local / name for name in ("latest", "step2", "step2/shards/0", "step9")]

    assert set(errors(cp(*sources, remote))) == {"step9", "latest"}
    assert {path.name for path in remote.iterdir()} == {"step1", "step2", "0", "latest", "best"}
    assert (remote / "latest").read_text() == "step1"


def test_a_repeated_copy_says_once_that_files_were_identical(local, remote, capsys):
    cp(local, remote.parent)

    assert run_cp(lambda on_progress: cp(local, remote.parent), progress=False) == 0

    first, counted = (line for line in capsys.readouterr().err.splitlines() if "identical" in line)
    assert str(remote) in first
    assert counted.endswith(" more: the destination was already identical")


def test_a_full_disk_is_recognised_by_its_errno(local, remote, monkeypatch):
    def full(_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "fsync", full)
    files = fsspec.filesystem("swarmcache", socket_path="/nonexistent/daemon.sock")

    with pytest.raises(swarmcache.CopyFailed) as copy:
        files.client.cp(local, remote)
    with pytest.raises(OSError, match=r"new': No space left on device$") as write:
        files.pipe_file(str(remote / "new"), b"data")

    assert copy.value.__cause__.errno == write.value.errno == errno.ENOSPC


@pytest.mark.usefixtures("one_at_a_time")
def test_more_directories_than_locks_are_staged(tmp_path, monkeypatch):
    monkeypatch.setattr(staging, "LOCKED_MAX", 2)
    for name in "abcde":
        for top in ("local", "remote"):
            (tmp_path / top / name).mkdir(parents=True)
        (tmp_path / "local" / name / "file").write_text(name)
    seen = []

    def look(progress):
        seen.append(len(os.listdir("/proc/self/fd")))
        assert clean([tmp_path / "remote"]) == 0

    assert errors(cp(f"{tmp_path}/local/.", tmp_path / "remote", on_progress=look)) == {}
    assert visible(tmp_path / "remote") == visible(tmp_path / "local")
    assert seen[-1] <= seen[0] + 1


KILLED = f"""
import os, sys
sys.path.insert(0, {str(PACKAGE_PARENT)!r})
from swarmcache import Client
Client("/nonexistent/daemon.sock").cp(
    *sys.argv[1:], lambda progress: progress.source.endswith(b"1") and os.kill(os.getpid(), 9)
)
"""


@pytest.mark.parametrize("cleaner", ["cp", "doctor"])
def test_what_a_killed_copy_has_staged_is_removed(local, remote, cleaner):
    killed = subprocess.run([sys.executable, "-c", KILLED, local, remote.parent], check=False)
    assert killed.returncode == -signal.SIGKILL
    assert_resumable(remote)
    (left,) = hidden(remote)

    if cleaner == "cp":
        notes = [note for outcome in cp(local, remote.parent) for note in outcome.notes]
        assert notes == [f"removed {left.name}, left by a killed copy"]
    else:
        assert clean([remote.parent]) == 0

    assert hidden(remote) == []


def test_the_staging_directory_of_another_host_is_removed_when_it_is_old(tmp_path):
    fd, path = temp_files.make_staging(bytes(tmp_path), locked=False)
    os.close(fd)
    (kept := tmp_path / "kept").mkdir()
    (kept / "file").touch()
    Path(os.fsdecode(path), "link").symlink_to(kept)
    foreign = kept.rename(tmp_path / f"{COPY_PREFIX}{'0' * 12}-{'1' * 16}.d")  # has no lock file
    shutil.copytree(foreign, kept)
    directory_fd = os.open(tmp_path, os.O_RDONLY)

    def removed(later_s):
        names, now_s = os.listdir(tmp_path), time.time() + later_s
        found = temp_files.remove_left_over(directory_fd, names, None, now_s, pytest.fail)
        return [os.fsencode(each.name) for each in found]

    assert removed(0) == []
    assert removed(temp_files.ABANDONED_AFTER_S + 1) == [os.path.basename(path)]
    assert (kept / "file").exists()
    assert (foreign / "file").exists()
    os.close(directory_fd)


@needs_root
def test_an_unreadable_shard_withholds_its_directory(root):
    root.mkdir()
    root.chmod(0o777)
    with as_stranger():
        save(root / "run", 1)
        (root / "run/step1/shards/1").chmod(0)

        with pytest.raises(swarmcache.CopyFailed, match=r"shards/1.*Permission denied.*1 more"):
            swarmcache.Client("/nonexistent/daemon.sock").cp(root / "run", root / "copy")

        assert os.listdir(root) == ["run"]


@pytest.mark.slow
def test_the_api_copies_a_directory_and_caches_its_large_files(local, remote, tmp_path):
    (local / "step3" / "shards" / "0").write_bytes(bytes(TINY_FILE_MAX_BYTES + 1))
    (local / "step3" / "shards" / "0").chmod(0o444)
    (tmp_path / "empty").mkdir()
    (tmp_path / "nodes").mkdir()
    with LocalDaemons(tmp_path / "nodes") as daemons:
        daemons.start_tracker()
        with swarmcache.Client(daemons.start_daemon("node").socket) as client:
            assert client.cp(local, remote.parent) == str(remote)
            assert client.cp(tmp_path / "empty", remote / "new") == str(remote / "new")

            assert client.get(remote / "step3" / "shards" / "0").hit
            assert not client.get(remote / "latest").hit
    assert (remote / "step3" / "shards" / "0").stat().st_mode & 0o777 == 0o444
    assert (remote / "new").is_dir()
