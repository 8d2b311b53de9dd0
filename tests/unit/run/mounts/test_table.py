"""Which directories a job's table opens, and which Hub records it leaves to the job."""

import os

import pytest

from swarmcache.engine.wire.snapshot import Entry, Kind, encode_snapshot
from swarmcache.run.exclusions import Exclusions
from swarmcache.run.logic import mounts
from swarmcache.run.logic.mount_policy import Project
from swarmcache.run.logic.protocol import Options
from swarmcache.run.mounts import table as table_module
from swarmcache.run.mounts.table import Table
from swarmcache.run.mounts.tree import Job, Tree

BUDGET, WITH_SHARDS_MAX, MOUNTS_MAX = 3, 10, 20
SHARD = 1 << 20


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(mounts, "BUDGET", BUDGET)
    monkeypatch.setattr(table_module, "BUDGET", BUDGET)
    monkeypatch.setattr(table_module, "MOUNTS_WITH_SHARDS_MAX", WITH_SHARDS_MAX)
    monkeypatch.setattr(table_module, "MOUNTS_MAX", MOUNTS_MAX)


def files(directory, count, size_bytes=1):
    return {f"{directory}/{size_bytes}-{number}": size_bytes for number in range(count)}


def tree_of(root, sizes):
    """A planned tree that is its own copy. A name in place of a size makes a hard link."""
    entries = {}
    for name, size_bytes in sizes.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).touch()
        if isinstance(size_bytes, str):
            entries[name] = Entry(name.encode(), Kind.HARD_LINK, target=size_bytes.encode())
        else:
            entries[name] = Entry(name.encode(), Kind.FILE, size_bytes)
        while name := os.path.dirname(name):
            entries[name] = Entry(name.encode(), Kind.DIRECTORY)

    snapshot = encode_snapshot([entries[name] for name in sorted(entries)])
    job = Job(Exclusions(Options([], None, False, None)), lambda _: False, lambda: None)
    tree = Tree(bytes(root), bytes(root), snapshot, job)
    tree.judge(Project())
    mounts.choose(tree.top, BUDGET, tree.packages())
    return tree


@pytest.fixture
def settled(tmp_path):
    def settle(inputs, opened=(), *, is_library=False, earlier=()):
        table = Table([bytes(tmp_path / name) for name in earlier])
        for name, sizes in inputs.items():
            table.add_tree(tree_of(tmp_path / name, sizes), is_library=is_library)
        table.settle({bytes(tmp_path / name) for name in opened})
        return table

    return settle


@pytest.fixture
def unwritable(monkeypatch):
    """The user can write nowhere. No mode has that effect on root."""
    monkeypatch.setattr(os, "access", lambda path, mode: False)


@pytest.fixture
def wholes(tmp_path):
    def of(table):
        points = (os.fsdecode(mount.point) for mount in table.mounts() if mount.is_whole)
        return sorted(os.path.relpath(point, tmp_path) for point in points)

    return of


@pytest.mark.parametrize(
    ("sizes", "is_open"),
    [
        (files("d", 7, SHARD) | files("d", 3), True),
        (files("d", 6, SHARD) | files("d", 4), False),
        (files("d", 4, SHARD - 1), False),
        (files("d", 10, SHARD), True),
        (files("d", 11, SHARD), False),
        (files("d", 5, SHARD) | {"pyvenv.cfg": 1}, False),
    ],
)
def test_shards_are_mounted_singly_within_the_limits(settled, wholes, sizes, is_open):
    table = settled({"set": sizes})

    assert wholes(table) == ([] if is_open else ["set/d"])
    assert not is_open or len(table.mounts()) == len(sizes)


@pytest.mark.parametrize("size_bytes", [1, SHARD])
def test_a_hard_link_counts_as_its_first_name_does(settled, wholes, size_bytes):
    sizes = {"d/a": size_bytes} | {f"d/link{number}": "d/a" for number in range(4)}

    assert wholes(settled({"set": sizes})) == ([] if size_bytes == SHARD else ["set/d"])


def test_shards_stay_whole_where_the_user_cannot_write(settled, wholes, monkeypatch):
    monkeypatch.setattr(os, "access", lambda *_, **__: False)

    assert wholes(settled({"set": files("d", 5, SHARD)})) == ["set/d"]


def test_one_writable_directory_opens_all_shards(settled, wholes, monkeypatch):
    monkeypatch.setattr(os, "access", lambda path, mode: path.endswith(b"/b"))

    assert wholes(settled({"set": files("a", 4, SHARD) | files("b", 4, SHARD)})) == []


def test_the_shards_of_a_later_input_are_opened_within_the_common_limit(settled, wholes):
    inputs = {"a": files("d", 2), "b": files("d", 4, SHARD), "c": files("d", 5, SHARD)}

    assert wholes(settled(inputs)) == ["c/d"]


@pytest.mark.parametrize(("count", "closed"), [(15, []), (16, ["b/d"])])
def test_the_patterns_of_all_inputs_may_use_up_the_limit(settled, wholes, count, closed):
    inputs = {"a": files("d", 5), "b": files("d", count)}

    assert wholes(settled(inputs, opened=["a/d", "b/d"])) == closed


def test_no_pattern_opens_a_container_image(settled, wholes, tmp_path):
    inputs = {"set": files("image/.singularity.d", 1)}

    table = settled(inputs, opened=["set/image"])

    assert wholes(table) == ["set/image"]
    assert not table.pattern_to_open(bytes(tmp_path / "set/image"))


@pytest.mark.parametrize(("earlier", "closed"), [("other", ["set/d"]), ("set/d", [])])
def test_the_mounts_of_earlier_rounds_count_once(settled, wholes, earlier, closed):
    table = settled({"set": files("d", 6, SHARD)}, earlier=files(earlier, 6, SHARD))

    assert wholes(table) == closed


def test_the_hubs_records_do_not_count_as_small_files(settled, wholes):
    sizes = files("d", 4, SHARD) | files(".cache/huggingface/download", 4)

    assert wholes(settled({"set": sizes})) == []


def test_a_library_stays_whole(settled, wholes):
    assert wholes(settled({"lib": files("d", 5, SHARD)}, is_library=True)) == ["lib/d"]


@pytest.mark.parametrize("order", ["ab", "ba"])
def test_inputs_share_the_limit_whichever_arrives_first(settled, wholes, order):
    assert wholes(settled(dict.fromkeys(order, files("d", 6, SHARD)))) == ["b/d"]


@pytest.mark.parametrize(("count", "can_open"), [(18, True), (19, False)])
def test_a_pattern_opens_a_directory_exactly_if_the_table_says_so(
    settled, wholes, tmp_path, count, can_open
):
    inputs = {"set": files("d", count) | files("d/inner", 3) | {"other": 1}}

    said = bool(settled(inputs).pattern_to_open(bytes(tmp_path / "set/d")))
    table = settled(inputs, opened=["set/d"])

    assert (said, wholes(table)) == (can_open, ["set/d/inner" if can_open else "set/d"])
    assert len(table.mounts()) <= MOUNTS_MAX


def test_a_pattern_opens_the_small_subdirectories_too(settled, wholes):
    assert wholes(settled({"set": files("d", 5) | files("d/cache", 2)}, opened=["set/d"])) == []


def test_a_pattern_opens_a_directory_inside_a_whole_one(settled, wholes):
    sizes = files("d", 5) | files("d/inner", 5) | files("d/other", 5)

    assert wholes(settled({"set": sizes}, opened=["set/d/inner"])) == ["set/d/other"]


def test_patterns_share_the_limit_and_may_be_nested(settled, wholes):
    sizes = files("a", 5) | files("a/inner", 5) | files("b", 15)

    assert wholes(settled({"set": sizes}, opened=["set/a", "set/a/inner", "set/b"])) == ["set/b"]


@pytest.mark.parametrize(
    ("repository", "record"),
    [("models--o--m", "refs/refs/pr/1"), ("model", ".cache/huggingface/download/a.metadata")],
)
@pytest.mark.parametrize("blobs", [1, 4])
@pytest.mark.usefixtures("unwritable")
def test_hub_records_stay_originals_unless_a_part_is_whole(
    settled, tmp_path, repository, record, blobs
):
    top = tmp_path / "hub" / repository

    table = settled({"hub": {f"{repository}/{record}": 1} | files(f"{repository}/blobs", blobs)})

    is_mounted = bytes(top / record) in {mount.point for mount in table.mounts()}
    closed = {bytes(top)} if blobs > BUDGET else set()
    assert (is_mounted, table.closed_repositories()) == (bool(closed), closed)


@pytest.mark.parametrize("blobs", [1, BUDGET + 1, MOUNTS_MAX + 1])
@pytest.mark.parametrize("given", ["home", "home/hub/models--o--m"])
def test_a_writable_hub_repository_takes_a_commit_at_any_size(settled, wholes, blobs, given):
    names = {"refs/main": 1, "snapshots/a/file": 1} | files("blobs", blobs)
    sizes = {f"home/hub/models--o--m/{name}": size for name, size in names.items()}
    sizes |= files("home/modules", 2)
    inside = {n.removeprefix(given + "/"): size for n, size in sizes.items() if n.startswith(given)}

    table = settled({given: inside})

    assert (wholes(table), table.closed_repositories()) == ([], set())
    assert not any(b"/refs/" in mount.point for mount in table.mounts())


def test_a_whole_snapshot_closes_no_repository(settled, wholes):
    table = settled({"models--o--m": {"refs/main": 1} | files("snapshots/a", 4)})

    assert (wholes(table), table.closed_repositories()) == (["models--o--m/snapshots/a"], set())


def test_only_the_stores_of_a_hub_repository_stay_open(settled, wholes):
    table = settled({"home": files("datasets--o--d/images", 4) | files("other/blobs", 4)})

    assert wholes(table) == ["home/datasets--o--d/images", "home/other/blobs"]


@pytest.mark.usefixtures("unwritable")
def test_each_repository_with_a_whole_directory_is_closed(settled, tmp_path):
    names = ["models--o--a", "datasets--o--b"]

    table = settled({name: {"refs/main": 1} | files("blobs", 4) for name in names})

    assert table.closed_repositories() == {bytes(tmp_path / name) for name in names}


@pytest.mark.usefixtures("unwritable")
def test_a_repository_inside_a_whole_directory_is_closed_and_other_refs_are_mounted(
    settled, tmp_path
):
    sizes = files("hub", 4) | {"hub/models--o--m/refs/main": 1, "genomes/refs/hg38": 1}

    table = settled({"home": sizes})

    assert table.closed_repositories() == {bytes(tmp_path / "home/hub/models--o--m")}
    assert bytes(tmp_path / "home/genomes/refs/hg38") in {mount.point for mount in table.mounts()}


def test_a_large_hub_cache_takes_no_mount_from_another_input(tmp_path):
    table = Table()
    blobs = files("datasets--a--b/blobs", MOUNTS_MAX + 1, size_bytes=9)
    for name, sizes in ("hub", blobs), ("own", files("small", BUDGET)):
        table.add_tree(tree_of(tmp_path / name, sizes), is_library=False)
    table.settle([])

    made = table.mounts()[: table.limit()]

    assert len(made) == WITH_SHARDS_MAX
    assert sum(b"/own/" in mount.point for mount in made) == BUDGET
