"""The removal of a killed job's cache, as by the epilog, spares what the job has written."""

import errno
import os
import shutil
import time
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest

from swarmcache.errors import DaemonRefused
from swarmcache.run.workspace import (
    get_writes,
    killed_directories,
    killed_files,
    leftovers,
    node_cache,
    owners,
)
from swarmcache.run.workspace.added_files import AddedFile, Zone
from swarmcache.run.workspace.get_writes import SAVED_STATES_NAME, UnsavedMark, note_saved
from swarmcache.run.workspace.node_cache import NodeCache
from swarmcache.run.workspace.places import Place
from swarmcache.run.workspace.view_locks import reset_if_killed, take_view
from swarmcache.store.records.given import GIVEN_PREFIX, encode_given
from swarmcache.values.locations import EXTRACTIONS_ROOT, OWN_DIRECTORY
from swarmcache.values.views import TOLD_MARK
from tests.support.run.workspaces import PREFIX, left_in
from tests.support.trees import write
from tests.support.users import ANN

KILLED = "swarmcache-killed-7-ab"


@pytest.fixture
def view(tmp_path, monkeypatch):
    """That of a killed job, which was given `d/input`."""
    (tmp_path / "sockets").mkdir()
    for module in (killed_files, killed_directories):
        monkeypatch.setattr(module, "socket_places", lambda: [Place(tmp_path / "sockets")])
    view = left_in(tmp_path / "base", "stable0.cache") / "files/me/swarmcache-view-0"
    write(view, {"d/input": "in"})
    status = (view / "d/input").stat()
    given = {b"/d/input": (status.st_ino, status.st_size, status.st_mtime_ns, status.st_ino)}
    (view / os.fsdecode(GIVEN_PREFIX + b"1")).write_bytes(encode_given(given))
    links = (f"{tmp_path}/sockets/{PREFIX}{name}.paths" for name in ("stable0", "7-ab"))
    Path(f"{view}.lock").write_text("\n".join(links))
    os.utime(f"{view}.lock", (1, 1))
    return view


def sweep(tmp_path):
    """Returns the files that stay."""
    with ExitStack() as locks:
        leftovers.remove(leftovers.seize([tmp_path / "base"], locks, lambda _: False))
    paths = (it for it in (tmp_path / "base").rglob("*") if it.is_symlink() or it.is_file())
    return sorted(str(path.relative_to(tmp_path / "base")) for path in paths)


def test_only_results_stay_and_only_their_user_reaches_them(view, tmp_path):
    write(tmp_path, {"outside/file": "x"})
    write(view, {"d/closed/result": "1", "d/cache/CACHEDIR.TAG": "", "d/cache/x/y": "1"})
    (view / "d/link").symlink_to(tmp_path / "outside")
    (view / "d/closed").chmod(0)
    (view / "d").rename(view / "e")
    view.chmod(0o777)

    assert sweep(tmp_path) == [f"{KILLED}/e/closed/result", f"{KILLED}/e/link"]
    top = tmp_path / "base" / KILLED
    assert killed_directories.beside_caches([tmp_path / "sockets"]) == [bytes(top)]
    assert top.stat().st_mode & 0o777 == 0o700 and (tmp_path / "outside/file").exists()

    assert killed_directories.remove(bytes(top)) and os.listdir(tmp_path / "sockets") == []


def test_an_edited_input_is_a_result(view, tmp_path):
    (view / "d/input").write_text("edited")

    assert sweep(tmp_path) == [f"{KILLED}/d/input"]


def test_files_that_their_job_has_saved_go(view, tmp_path):
    write(view, {"result": "1"})
    Path(f"{view}.lock").write_text("\n")

    assert sweep(tmp_path) == []


def test_what_an_interrupted_removal_leaves_is_no_result(view, tmp_path):
    assert killed_files.rescue(view.parents[2], lambda: None)
    (view / os.fsdecode(GIVEN_PREFIX + b"1")).unlink()

    assert sweep(tmp_path) == []


def test_a_link_in_place_of_a_view_is_not_followed(view, tmp_path):
    view.symlink_to(view.rename(tmp_path / "outside"))
    write(tmp_path, {"outside/result": "1"})

    assert sweep(tmp_path) == []
    assert (tmp_path / "outside/d/input").exists()


def test_a_link_in_place_of_a_lock_file_is_not_followed(view, tmp_path):
    (lock := Path(f"{view}.lock")).symlink_to(lock.rename(tmp_path / "outside"))
    write(view, {"result": "1"})

    assert sweep(tmp_path) == []


def test_on_a_full_disk_the_copies_go_first_and_the_results_never(view, tmp_path, monkeypatch):
    def full(*_, **__):
        raise OSError(errno.ENOSPC, "No space left on device")

    write(view.parent, {"nfs/copy": "x", f"{view.name}/result": "1"})

    with monkeypatch.context() as patch:
        patch.setattr(os, "rename", full)
        names = {os.path.basename(path) for path in sweep(tmp_path)}

    assert "result" in names and not names & {"copy", "input"}
    assert sweep(tmp_path) == [f"{KILLED}/result"]


def mark_of(view):
    return UnsavedMark(view.parents[2], f"{PREFIX}7-ab", 0)


@pytest.mark.parametrize("has_saved", [False, True])
def test_a_write_into_a_copy_from_get_stays_unless_its_job_has_saved_it(view, tmp_path, has_saved):
    write(view.parent, {"d/result": "1"})
    mark_of(view).set()
    if has_saved:
        mark_of(view).clear()

    assert sweep(tmp_path) == [f"{KILLED}/d/result"] * (not has_saved)


def test_what_another_job_has_saved_is_no_killed_jobs_unless_it_has_changed(view, tmp_path):
    write(view.parent, {"d/saved": "1", "d/changed": "1"})
    mark_of(view).set()
    note_saved(view.parents[2], map(bytes, view.parent.glob("d/*")))
    write(view.parent, {"d/changed": "22"})

    assert sweep(tmp_path) == [f"{KILLED}/d/changed"]


def test_a_write_into_a_copy_replaces_nothing_from_the_tree_and_follows_no_link(view, tmp_path):
    write(tmp_path, {"outside/x": "original"})
    write(view, {"d/result": "tree", "d/both": "1"})
    (view / "link").symlink_to(tmp_path / "outside")
    write(view.parent, {"d/result": "get", "link/x": "get"})
    os.link(view / "d/both", view.parent / "d/both")
    mark_of(view).set()

    names = ["d/both", "d/result", "link", "replaced-copies/d/result", "replaced-copies/link/x"]
    assert sweep(tmp_path) == [f"{KILLED}/{name}" for name in names]
    assert (tmp_path / "base" / KILLED / "d/result").read_text() == "tree"
    assert (tmp_path / "outside/x").read_text() == "original"


def take_over(view):
    """As the next job does with a kept cache. Returns the files that are set aside."""
    killed_files.rescue_from_kept_cache(view.parents[2], lambda: None)
    return set_aside_beside(view)


def set_aside_beside(view):
    top = view.parents[3] / KILLED
    return sorted(str(path.relative_to(top)) for path in top.rglob("*") if path.is_file())


@pytest.mark.parametrize("link", ["e", "e/sub"])
def test_a_link_from_a_view_to_a_copy_does_not_make_its_files_the_trees(view, link):
    write(view.parent, {"e/sub/result": "1"})
    (view / link).parent.mkdir(parents=True, exist_ok=True)
    (view / link).symlink_to(view.parent / link)
    mark_of(view).set()

    assert take_over(view) == ["e/sub/result"]


@pytest.mark.parametrize(("lock", "expected"), [("/links", []), ("\n", ["d/x"]), ("", ["d/x"])])
def test_an_edit_is_left_to_a_view_only_if_that_will_be_set_aside(view, lock, expected):
    write(view.parent, {"d/x": "edited"})
    os.link(view.parent / "d/x", view / "d/x")
    Path(f"{view}.lock").write_text(lock)
    mark_of(view).set()

    assert take_over(view) == expected


def test_in_a_cache_that_no_job_uses_even_a_young_view_is_reset(view):
    resets = []
    os.utime(f"{view}.lock", (time.time() + 3600,) * 2)
    mark_of(view).set()

    take_over(view)
    reset_if_killed(bytes(view), resets.append)

    assert resets == [bytes(view)]


@pytest.mark.parametrize("event", ["join", "leave"])
def test_in_a_shared_cache_a_killed_jobs_files_are_safe_before_its_copies_may_go(
    view, monkeypatch, event
):
    monkeypatch.setattr(owners, "needed_by_jobs", lambda _: lambda _: False)
    cache = view.parents[2]

    def join(job, stack):
        assert NodeCache(cache, "key", PREFIX + job, kept=False).join(stack)

    with ExitStack() as running, ExitStack() as other:
        join("8-cd", running)
        if event == "leave":
            join("9-ef", other)
        (member := cache / f"{owners.MEMBER_PREFIX}key-{PREFIX}7-ab").touch()
        mark_of(view).set()
        write(view.parent, {"e/earlier": "1"})
        began_ns = (view.parent / "e/earlier").stat().st_ctime_ns + 1
        UnsavedMark(cache, f"{PREFIX}8-cd", began_ns).set()
        write(view.parent, {"e/later": "2"})  # which the running job will save
        while (later := view.parent / "e/later").stat().st_ctime_ns <= began_ns:
            later.touch()

        if event == "join":
            join("9-ef", other)
        else:
            other.close()

        assert (set_aside_beside(view), member.exists()) == (["e/earlier"], False)

    assert set_aside_beside(view) == ["e/earlier", "e/later"]


def test_on_a_full_disk_a_write_into_a_copy_from_get_stays(view, tmp_path, monkeypatch):
    def full(*_, **__):
        raise OSError(errno.ENOSPC, "No space left on device")

    write(view.parent, {"nfs/result": "1", "nfs/__pycache__/other": "x"})
    mark_of(view).set()

    with monkeypatch.context() as patch:
        patch.setattr(os, "mkdir", full)
        names = {os.path.basename(path) for path in sweep(tmp_path)}

    assert "result" in names and "other" not in names
    assert sweep(tmp_path) == [f"{KILLED}/nfs/result"]


def test_making_room_removes_all_copies_and_no_write_of_any_user_directory(view):
    cache = view.parents[2]
    results = ["me/a/deep/result", "me/b/deep/result", "you/c/result"]
    copies = ["me/copy", "me/a/copy", "me/a/deep/copy", "me/b/copy", "me/e/copy", "you/c/copy"]
    write(cache / "files", dict.fromkeys([*results, *copies, f"{OWN_DIRECTORY}/replica"], "1"))
    note_saved(cache, (bytes(cache / "files" / name) for name in copies))
    mark_of(view).set()

    killed_files._remove_copies(cache, lambda: None)

    assert [name for name in (*results, *copies) if (cache / "files" / name).exists()] == results
    assert not (cache / "files" / OWN_DIRECTORY).exists()


def names_found(view, running=()):
    files = get_writes.find(view.parents[2], lambda: None, running).files
    return sorted(os.fsdecode(file.original) for file in files)


def test_only_writes_before_the_start_of_every_running_job_are_a_killed_jobs(view):
    write(view.parent, {"e/a": "1", "e/b": "1"})
    began_ns = max(path.stat().st_ctime_ns for path in view.parent.glob("e/*"))
    write(view.parent, {"e/later": "2"})
    while (later := view.parent / "e/later").stat().st_ctime_ns <= began_ns:
        later.touch()
    mark_of(view).set()
    running = [f"{PREFIX}8-cd", f"{PREFIX}9-ef"]

    for first, second in (running, running[::-1]):
        UnsavedMark(view.parents[2], first, began_ns).set()
        UnsavedMark(view.parents[2], second, later.stat().st_ctime_ns).set()

        assert names_found(view, running) == ["/e/a", "/e/b"]


def test_a_job_that_began_no_later_than_the_killed_one_spares_the_search(view):
    write(view.parent, {"e/result": "1"})
    mark_of(view).set()
    UnsavedMark(view.parents[2], running := f"{PREFIX}8-cd", 0).set()

    found = get_writes.find(view.parents[2], lambda: pytest.fail("a search"), [running])

    assert (len(found.marks), found.files) == (1, [])


def test_without_running_jobs_a_clock_that_was_set_back_hides_no_write(view, monkeypatch):
    write(view.parent, {"e/result": "1"})
    mark_of(view).set()
    monkeypatch.setattr(get_writes, "time", SimpleNamespace(time_ns=lambda: 1))

    assert names_found(view) == ["/e/result"]


def test_each_unsaved_view_is_found(view):
    other = view.with_name("swarmcache-view-1")
    shutil.copy(f"{view}.lock", f"{other}.lock")

    assert sorted(get_writes.unsaved_views(view.parents[2])) == [bytes(view), bytes(other)]


@pytest.mark.parametrize("cache_stays", [False, True])
def test_files_leave_a_cache_that_goes_and_share_no_replica_with_one_that_stays(
    tmp_path, cache_stays
):
    cache, top = tmp_path / "cache", tmp_path / "top"
    top.mkdir()
    write(cache, {"own": "1", "shared": "2"})
    os.link(cache / "shared", tmp_path / "replica")
    (cache / "link").symlink_to("own")
    cache.chmod(0o550)
    names = [b"link", b"own", b"shared"]
    paths = {name: bytes(cache) + b"/" + name for name in names}
    files = [AddedFile(paths[it], "", Zone.ELSEWHERE, it, it, b"/" + it) for it in names]
    own_inode, fds, progress = (cache / "own").stat().st_ino, os.listdir("/proc/self/fd"), []

    get_writes.move_into(bytes(top), files, lambda: progress.append(1), cache_stays=cache_stays)

    assert len(os.listdir("/proc/self/fd")) <= len(fds) and len(progress) == len(files)
    assert sorted(os.listdir(bytes(cache))) == (names if cache_stays else [])
    assert cache.stat().st_mode & 0o777 == (0o550 if cache_stays else 0o750)
    assert (os.readlink(top / "link"), (top / "own").stat().st_ino) == ("own", own_inode)
    assert (top / "shared").read_text() == "2"
    assert (top / "shared").samefile(tmp_path / "replica") != cache_stays


def test_what_a_kept_cache_has_set_aside_is_no_later_killed_jobs(view):
    write(view.parent, {"e/a": "1", "e/b": "1"})
    mark_of(view).set()
    UnsavedMark(view.parents[2], f"{PREFIX}8-cd", 1).set()

    assert take_over(view) == ["e/a", "e/b"]

    assert get_writes.find(view.parents[2], lambda: None).marks == []
    mark_of(view).set()
    assert names_found(view) == []


def test_the_saved_states_go_when_no_killed_job_needs_them(view):
    cache = view.parents[2]
    states = cache / SAVED_STATES_NAME

    killed_files.rescue_from_kept_cache(cache, lambda: None, [f"{PREFIX}8-cd"])
    assert not states.exists()

    states.touch()
    take_over(view)
    assert not states.exists()

    states.touch()
    mark_of(view).set()
    assert killed_files.rescue(cache, lambda: None) and not states.exists()


def test_the_first_member_and_one_that_finds_a_killed_member_set_files_aside(view, monkeypatch):
    monkeypatch.setattr(owners, "needed_by_jobs", lambda _: lambda _: False)
    cache, rescues = view.parents[2], []
    swarms = [PREFIX + job for job in ("8-cd", "9-ef", "10-ab")]
    monkeypatch.setattr(
        node_cache, "rescue_from_kept_cache", lambda _, __, running: rescues.append(set(running))
    )

    with ExitStack() as stack:
        for swarm in swarms:
            if swarm == swarms[-1]:
                (cache / f"{owners.MEMBER_PREFIX}key-{PREFIX}7-ab").touch()
            assert NodeCache(cache, "key", swarm, kept=False).join(stack)

        assert rescues == [set(), set(swarms[:2])]


def test_a_stale_link_outlasts_a_listing_but_not_the_start_of_a_job(tmp_path):
    write(tmp_path, {f"base/{KILLED}/result": "1", f"sockets/{KILLED}-file": "1"})
    sockets = tmp_path / "sockets"
    for name in (KILLED, f"{KILLED}-gone"):
        (sockets / name).symlink_to(tmp_path / "base" / name)

    assert killed_directories.beside_caches([sockets]) == [bytes(tmp_path / "base" / KILLED)]
    assert len(os.listdir(sockets)) == 3

    with ExitStack() as stack:
        leftovers.remove_in_background([sockets], f"{PREFIX}8-cd", lambda _: False, stack)
    assert sorted(os.listdir(sockets)) == [KILLED, f"{KILLED}-file"]


@pytest.mark.as_root
def test_the_directories_and_links_of_other_users_are_not_mine(tmp_path):
    write(tmp_path, {f"base/{KILLED}/result": "1", f"base/{KILLED}c/result": "1"})
    (tmp_path / KILLED).symlink_to(tmp_path / "base" / KILLED)
    (tmp_path / f"{KILLED}c").symlink_to(tmp_path / "base" / f"{KILLED}c")
    for path in (tmp_path / KILLED, tmp_path / "base" / f"{KILLED}c"):
        os.lchown(path, ANN, ANN)

    assert killed_directories.beside_caches([tmp_path]) == []


def test_a_view_is_not_reset_while_its_job_may_run(view, tmp_path):
    resets = []
    (links := tmp_path / f"sockets/{PREFIX}7-ab.paths").mkdir()
    (tmp_path / f"sockets/{PREFIX}stable0.paths").mkdir()  # of a later job

    reset_if_killed(bytes(view), resets.append)
    assert resets == []
    links.rmdir()
    reset_if_killed(bytes(view), resets.append)
    assert (resets, Path(f"{view}.lock").read_text()) == ([bytes(view)], "")


@pytest.mark.parametrize("may_run", [False, True])
def test_a_view_whose_results_must_stay_there_is_not_taken(view, tmp_path, monkeypatch, may_run):
    def reset(path):
        if path == bytes(view):
            raise DaemonRefused("no space")

    if may_run:
        (tmp_path / f"sockets/{PREFIX}7-ab.paths").mkdir()
    monkeypatch.setattr(os, "dup", lambda fd: fd)
    former = Path(f"{view}.lock").read_text()

    assert take_view(bytes(view.parent), [b"/links"], reset).endswith(b"view-1")
    assert Path(f"{view}.lock").read_text() == former


def test_results_in_an_unpacked_archive_stay(view, tmp_path):
    result = f"{os.fsdecode(EXTRACTIONS_ROOT[1:])}/t.tgz-1/checkpoint"
    write(view, {result: "1"})

    assert sweep(tmp_path) == [f"{KILLED}/{result}"]


def test_only_a_directory_that_was_named_may_expire(tmp_path, monkeypatch):
    messages = []

    def send_problem(text, *, locates_files):
        assert locates_files
        messages.append(text)

    monkeypatch.setattr(killed_files, "send_problem", send_problem)
    directories = [tmp_path / f"swarmcache-killed-{number}-ab" for number in range(6)]
    for directory in directories:
        directory.mkdir()

    def announce():
        killed_files.announce(map(bytes, directories))
        named = [it for it in directories if str(it) in " ".join(messages)]
        assert named == [it for it in directories if os.listdir(it) == [os.fsdecode(TOLD_MARK)]]
        return named

    first = announce()
    assert f"{6 - len(first)} more" in messages[0]
    for _ in directories:
        announce()
    assert announce() == directories and "more" not in messages[-1]


def test_a_named_directory_can_be_copied_by_a_tool_that_follows_links(tmp_path, monkeypatch):
    monkeypatch.setattr(killed_files, "send_problem", lambda *_, **__: None)
    (directory := tmp_path / "swarmcache-killed-1-ab").mkdir()
    (directory / "result").touch()
    killed_files.announce([bytes(directory)])

    shutil.copytree(directory, tmp_path / "copy")

    assert len(list(tmp_path.glob("copy/**/result"))) == 1
