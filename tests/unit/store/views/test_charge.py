"""The files that jobs' trees keep count against the limits at every moment."""

import fcntl
import math
from contextlib import ExitStack
from itertools import takewhile
from pathlib import Path
from unittest.mock import Mock

import pytest

from swarmcache.engine.wire.snapshot import Entry, Kind
from swarmcache.errors import NoSpace
from swarmcache.store.eviction import victims
from tests.support.directories.cached_trees import ME, MIB, Tree, open_cache, store, version_of
from tests.support.run.views import Job

__all__ = ["open_cache"]  # fixture

DATA_BYTES = 4 * MIB

file_sizes = pytest.mark.parametrize("file_bytes", [MIB // 2, 2 * MIB], ids=["small", "large"])


def dataset(byte, file_bytes=MIB // 2, prefix=""):
    count = DATA_BYTES // file_bytes
    return Tree("/d", {f"{prefix}{n}": byte * file_bytes for n in range(count)})


@pytest.fixture
def start():
    """Starts a job that has the dataset, and holds the lock of its view."""
    with ExitStack() as stack:

        def start(cache, number=0):
            job = Job(cache, number)
            lock = stack.enter_context(open(f"{job.top}.lock", "w"))
            fcntl.flock(lock, fcntl.LOCK_SH)
            assert job.link("/d") == []
            return job

        yield start


def measure(job):
    job.directory.views.remove_unused(-math.inf)


def charged_datasets(job):
    """How many versions of the dataset the disk is charged for."""
    account = job.directory.account
    return round(sum(account.charges().values()) / DATA_BYTES, 1)


def stored_bytes(job):
    files = (
        path.lstat() for path in Path(job.directory.path).rglob("*") if "index" not in path.name
    )
    return sum({each.st_ino: 512 * each.st_blocks for each in files}.values())


@file_sizes
@pytest.mark.parametrize("prefix", ["", "renamed"])
def test_an_update_that_does_not_fit_beside_a_tree_is_refused(
    open_cache, start, file_bytes, prefix
):
    cache = open_cache(room_mib=6)
    dataset(b"a", file_bytes).get(cache)
    job = start(cache)

    with pytest.raises(NoSpace):
        dataset(b"b", file_bytes, prefix).get(cache)
    assert stored_bytes(job) < 6 * MIB

    job.reset()
    assert dataset(b"b", file_bytes, prefix).get(cache).exists()


@file_sizes
@pytest.mark.parametrize("prefix", ["", "renamed"])
def test_the_former_files_take_room_before_their_tree_is_measured(
    open_cache, start, file_bytes, prefix
):
    cache = open_cache(room_mib=10)
    dataset(b"a", file_bytes).get(cache)
    job, new = start(cache), dataset(b"b", file_bytes, prefix)
    new.get(cache)
    cache.disks.hold(cache.trees.disks()[0].all()[0].record.directory_id)

    with pytest.raises(NoSpace):
        store(cache, b"/other", bytes(DATA_BYTES))

    job.reset()
    assert store(cache, b"/other", bytes(DATA_BYTES)).exists()


def test_the_former_files_count_once_at_each_step_of_an_update(open_cache, start):
    cache, new = open_cache(), dataset(b"b")
    dataset(b"a").get(cache)
    job = start(cache)
    (job.top / "result").write_bytes(bytes(DATA_BYTES))
    measure(job)
    build = new.begin(cache)

    for step in (lambda: None, lambda: new.fill(cache, build), build.commit):
        step()
        assert charged_datasets(job) == 3
        for view in job.directory.views._views.values():
            view.measure_at_s = 0
        measure(job)
        assert charged_datasets(job) == 3


@pytest.mark.parametrize("is_measured", [False, True])
def test_the_last_tree_with_the_former_files_is_charged_for_all(open_cache, start, is_measured):
    cache = open_cache()
    dataset(b"a").get(cache)
    first, second = start(cache), start(cache, 1)
    dataset(b"b").get(cache)
    if is_measured:
        measure(first)

    first.reset()
    assert charged_datasets(second) == 2
    second.reset()
    assert charged_datasets(second) == 1


def test_a_tree_that_lacks_the_former_files_is_relieved_by_the_next_measurement(open_cache, start):
    cache = open_cache()
    dataset(b"a").get(cache)
    job = start(cache)
    measure(job)
    dataset(b"b").get(cache)
    for path in (job.top / "d").iterdir():
        path.unlink()

    measure(job)

    assert charged_datasets(job) == 1


def test_an_update_needs_no_room_for_the_files_that_it_keeps(open_cache, start):
    cache = open_cache(room_mib=6)
    files = {str(n): bytes(MIB // 2) for n in range(8)}
    Tree("/d", files).get(cache)
    job = start(cache)

    Tree("/d", files | {"0": b"new"}).get(cache)

    assert charged_datasets(job) == 1


def test_a_tree_is_charged_for_a_replica_as_soon_as_that_is_removed(open_cache, start):
    cache, data = open_cache(), bytes(DATA_BYTES)
    Tree("/d", {"large": data}).get(cache)
    job = start(cache)

    cache.remove(version_of(b"/d/large", data).version_id, ME)

    assert charged_datasets(job) == 1


def test_eviction_passes_over_the_files_that_a_tree_has_since_that_frees_nothing(open_cache):
    cache = open_cache(room_mib=18)
    job = Job(cache)
    for name in ("/in-tree-1", "/in-tree-2"):
        store(cache, name.encode(), bytes(DATA_BYTES))
        job.link(name)
    for name in (b"/idle-1", b"/idle-2"):
        store(cache, name, bytes(DATA_BYTES))

    store(cache, b"/incoming", bytes(2 * DATA_BYTES))

    copies = sorted(path.name for path in job.shared.glob("i*"))
    assert copies == ["in-tree-1", "in-tree-2", "incoming"]


def test_the_old_files_of_a_tree_do_not_take_a_round_of_the_search_each(open_cache, monkeypatch):
    cache = open_cache(room_mib=8)
    job, data = Job(cache), bytes(64 << 10)
    for number in range(50):
        store(cache, b"/in-tree-%d" % number, data)
        job.link(f"/in-tree-{number}")
    rounds = Mock(wraps=victims.choose_victims)
    monkeypatch.setattr(victims, "choose_victims", rounds)

    for number in takewhile(lambda _: not rounds.called, range(200)):
        store(cache, b"/incoming-%d" % number, data)

    assert 0 < rounds.call_count <= 3


def test_a_refused_request_does_not_make_the_files_of_a_tree_young(open_cache):
    cache = open_cache(room_mib=6)
    job, data = Job(cache), bytes(DATA_BYTES)
    store(cache, b"/in-tree", data)
    job.link("/in-tree")
    index, version_id = (
        job.directory.registry.replicas.index,
        version_of(b"/in-tree", data).version_id,
    )
    before_s = index.find(version_id).last_used_s

    with pytest.raises(NoSpace):
        store(cache, b"/incoming", data)

    assert index.find(version_id).last_used_s == before_s


def test_a_tree_is_charged_for_a_directory_as_soon_as_that_is_removed(open_cache, start):
    cache = open_cache()
    dataset(b"a").get(cache)
    job = start(cache)
    [disk] = cache.trees.disks()

    disk.remove(disk.acquire(disk.all()[0].record))

    assert charged_datasets(job) == 1


def dataset_with_second_names(version, prefix="twin"):
    files = {f"all/{n}": bytes(MIB // 2 - version) for n in range(8)}
    extra_links = [
        Entry(f"{prefix}{n}".encode(), Kind.HARD_LINK, target=name.encode())
        for n, name in enumerate(files)
    ]
    return Tree("/d", files, extra=extra_links)


def test_an_update_of_files_with_second_names_takes_their_room_once(open_cache):
    cache, new = open_cache(room_mib=6, min_age_s=3600), dataset_with_second_names(1)
    copy = dataset_with_second_names(0).get(cache)

    build = new.begin(cache)
    new.fill(cache, build)
    assert stored_bytes(Job(cache)) < 6 * MIB
    build.commit()

    assert (copy / "twin0").samefile(copy / "all/0")
    assert (copy / "twin0").read_bytes() == new.files[b"all/0"]
    assert new.is_hit(cache, exact=True)


@pytest.mark.parametrize("keeper", ["tree", "former name"])
def test_a_file_with_second_names_frees_no_room_while_another_name_stays(open_cache, start, keeper):
    cache = open_cache(room_mib=6, min_age_s=3600)
    dataset_with_second_names(0).get(cache)
    if keeper == "tree":
        start(cache)

    with pytest.raises(NoSpace):
        dataset_with_second_names(1, "twin" if keeper == "tree" else "renamed").get(cache)
