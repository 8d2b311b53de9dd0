"""``get FILE`` keeps the name of a symbolic link, and leaves no outdated copy beside a new one."""

import errno
import os
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path
from unittest import mock

import pytest

import swarmcache
from swarmcache import aio
from swarmcache.engine.client.answers import Answer
from swarmcache.engine.client.cache_client import ask
from swarmcache.engine.client.files import link_names, siblings
from swarmcache.engine.client.files.messages import InFlight
from swarmcache.engine.client.files.renewal import SELECTED_MIN, Renewal
from swarmcache.engine.client.files.siblings import SAMPLE_MAX
from swarmcache.engine.client.request import Request
from swarmcache.engine.client.route import SELECTION_FILES_MIN, get_answers
from swarmcache.engine.daemon.upkeep.maintenance import SWEEP_STEPS
from swarmcache.engine.wire.local import Outdated, Pin, Rm, Treatment, Verify
from swarmcache.values.locations import ALIASES_DIRECTORY
from testbed.box import wait_until
from tests.support.directories.kept_files import touch
from tests.support.local_daemons import COMMAND, PACKAGE_PARENT, PATIENCE_S, LocalDaemons
from tests.support.store.repairs import corrupt

LARGE_BYTES = 2 << 20  # not packed
WHOLE_DISK = "[cache]\nmax_usage = '99%'\nmin_free = 0\n"
TIGHT_BYTES = 12 << 20


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with LocalDaemons(tmp_path_factory.mktemp("names")) as local:
        local.start_tracker()
        yield local.start_daemon("node", WHOLE_DISK)


@pytest.fixture
def client(node):
    with swarmcache.Client(bytes(node.socket)) as client:
        yield client


@pytest.fixture(scope="module")
def tight(tmp_path_factory):
    """The client of a daemon with room for small files only."""
    with LocalDaemons(tmp_path_factory.mktemp("tight")) as local:
        local.start_tracker()
        node = local.start_daemon("node", f"[cache]\nmax_usage = {TIGHT_BYTES}\nmin_free = 0\n")
        with swarmcache.Client(bytes(node.socket)) as client:
            yield client


def write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def link_to(target, path):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.unlink(missing_ok=True)
    path.symlink_to(target)
    return path


@pytest.fixture
def link(tmp_path):
    return link_to(write(tmp_path / "blobs/9f31c0", "weights"), tmp_path / "r1/model.bin")


def get(client, path):
    answer = client.get(path, strict=True)
    assert answer.complaints() == []
    return Path(answer)


# --- names ---------------------------------------------------------------------------------------


async def test_every_api_returns_the_name_of_the_link(node, client, link):
    config = write(link.with_name("config.json"), "{}")
    expected = str(get(client, config).with_name("model.bin"))

    assert client.get(link) == expected
    assert client.get_many([config, link])[1] == expected
    assert client.get(expected) == expected
    with client.hold(link, strict=True) as held:
        assert held == expected
    async with aio.Client(bytes(node.socket)) as async_client:
        assert await async_client.get(link) == expected
    assert client.get(link).copy_path == bytes(get(client, link.resolve()))


def test_a_cached_link_in_a_list_needs_no_request_of_its_own(client, link):
    files = [link, write(link.with_name("config.json"), "{}")]
    alias = get_list(client, files)

    with mock.patch.object(InFlight, "ask", autospec=True, side_effect=InFlight.ask) as singly:
        assert get_list(client, files) == alias

    singly.assert_not_called()


def test_bundles_list_the_name_of_the_link_except_with_cf(node, link, tmp_path):
    bundle = write(tmp_path / "all.bundle", "r1/model.bin\n")
    env = {**os.environ, "SWARMCACHE_SOCKET": str(node.socket)}

    def listed(command):
        words = [*COMMAND, command, bundle]
        printed = subprocess.check_output(words, env=env, cwd=PACKAGE_PARENT, text=True)
        return Path(printed.strip()).read_text().strip()

    alias = listed("get")
    assert alias.endswith(str(link))
    assert listed("cf") == os.path.realpath(alias) != str(link.resolve())


def test_a_fallback_has_the_name_of_the_link(link, tmp_path, monkeypatch):
    monkeypatch.chdir(link.parent)
    dangling = link_to("missing", tmp_path / "dangling")
    with swarmcache.Client(tmp_path / "no.sock") as client:
        assert client.get_many([link.name, dangling]) == [str(link), str(dangling)]


def test_a_link_that_replaced_a_file_or_was_retargeted_gives_the_new_bytes(client, tmp_path):
    path = write(tmp_path / "run/latest.pt", "file")
    get(client, path)
    for text in ("first", "second"):
        alias = get(client, link_to(write(tmp_path / text, text), path))
        assert (alias.parts[-2:], alias.read_text()) == (("run", "latest.pt"), text)


def test_links_in_private_directories_at_one_path_get_separate_aliases(client, tmp_path):
    aliases = {}
    with tempfile.TemporaryDirectory(dir="/dev/shm") as other_mount:
        work = Path(other_mount, "work")
        for job in ("a", "b"):
            aliases[job] = get(client, link_to(write(tmp_path / job, job), work / "input"))
            work.rename(work.with_name(job))

    assert all(path.read_text() == job and path.name == "input" for job, path in aliases.items())


def test_an_alias_is_not_written_through_a_link_to_another_directory(client, link, tmp_path):
    current = link_to("r1", tmp_path / "current")
    copy = get(client, tmp_path)
    current.unlink()

    alias = get(client, link_to(write(tmp_path / "blobs/new", "new"), current / "model.bin"))

    assert (alias.read_text(), (copy / "r1/model.bin").read_text()) == ("new", "weights")


def test_a_read_only_cache_gives_the_copy_and_a_warning(client, link, monkeypatch):
    def refuse(*_):
        raise OSError(30, "Read-only file system")

    monkeypatch.setattr(link_names, "replace_link", refuse)
    answer = client.get(link, strict=True)

    assert Path(answer).read_text() == "weights"
    assert "Read-only file system" in answer.complaints()[0]


@pytest.mark.slow
def test_a_daemon_removes_the_aliases_of_forgotten_copies(link, tmp_path):
    links = [link_to(link.resolve(), tmp_path / f"work/{n}/input") for n in range(SWEEP_STEPS)]

    # On a disk, each of the 512 removals may wait for a discard, behind the writes of other tests.
    with tempfile.TemporaryDirectory(dir="/dev/shm") as in_memory, LocalDaemons(tmp_path) as local:
        cache_dir = Path(in_memory, "cache")
        local.start_tracker()
        node = local.start_daemon(settings=WHOLE_DISK, cache_dir=cache_dir)
        work = Path(os.fsdecode(node.get(*links)[0])).parents[1]
        assert node.run("rm", link.resolve()).returncode == 0
        node.end()
        assert work.exists()

        local.start_daemon(settings=WHOLE_DISK, cache_dir=cache_dir)

        wait_until(lambda: not work.exists(), PATIENCE_S, "the sweep")


def test_an_alias_is_made_although_its_directory_has_just_been_swept(tmp_path, monkeypatch):
    replace_link = link_names.replace_link

    def sweep_first(path, target):
        monkeypatch.setattr(link_names, "replace_link", replace_link)
        os.rmdir(os.path.dirname(path))
        replace_link(path, target)

    monkeypatch.setattr(link_names, "replace_link", sweep_first)
    link_names._put_alias(bytes(tmp_path), b"/work/input", b"/copy")

    assert os.readlink(tmp_path / "work/input") == "/copy"


def test_temporary_names_differ_even_with_equal_process_and_thread_ids(tmp_path, monkeypatch):
    """Ranks in separate PID namespaces have equal ids."""
    temporaries = []
    monkeypatch.setattr(os, "replace", lambda temporary, _: temporaries.append(temporary))

    for target in (b"a", b"b"):
        link_names.replace_link(bytes(tmp_path / "link"), target)

    assert [os.readlink(each) for each in temporaries] == [b"a", b"b"]


# --- neighbours ----------------------------------------------------------------------------------


def test_a_new_version_leaves_no_outdated_copy_beside_it(client, tmp_path):
    source = tmp_path / "set"
    names = ["main", "changed", "same_stat", "deleted", "pinned", "held"]
    files = {name: write(source / name, "old") for name in names}
    unchanged = [write(source / f"part{n}", "old") for n in range(2 * SAMPLE_MAX)]
    link_to(write(tmp_path / "blob1", "old"), source / "link")
    copy = get(client, source)
    write(copy / "output", "written by the job")
    list(ask(client.connections, Pin([bytes(files["pinned"])])))
    client.hold(files["held"], strict=True)
    for name in ("main", "changed", "pinned", "held"):
        files[name].write_text("newer")
    before = files["same_stat"].stat()
    os.utime(write(files["same_stat"], "new"), ns=(before.st_atime_ns, before.st_mtime_ns))
    files["deleted"].unlink()
    link_to(write(tmp_path / "blob2", "new"), source / "link")

    get(client, files["main"])

    expected = {path.name: path.read_text() for path in source.iterdir()}
    found = {path.name: path.read_text() for path in copy.iterdir()}
    assert found == {**expected, "output": "written by the job"}
    assert all(answer.hit for answer in client.get_many(unchanged))
    assert not get(client, files["changed"]).is_symlink()


@pytest.mark.parametrize("later", ["o" * LARGE_BYTES, "newer", None], ids=["same", "new", "gone"])
def test_a_pinned_copy_under_repair_is_renewed_beside_a_new_file(client, tmp_path, later):
    pinned = write(tmp_path / "pinned", "o" * LARGE_BYTES)
    copy = get(client, pinned)
    list(ask(client.connections, Pin([bytes(pinned)])))
    corrupt(copy)
    list(ask(client.connections, Verify([bytes(pinned)])))
    assert not copy.exists()
    if later is None:
        pinned.unlink()
    elif later != pinned.read_text():
        write(pinned, later)

    get(client, write(tmp_path / "other", "other"))

    is_current = (copy.read_text() if copy.exists() else None) == later
    assert is_current


@pytest.mark.parametrize("main_bytes", [1, LARGE_BYTES])
def test_a_directory_that_lost_outdated_files_is_completed_again(client, tmp_path, main_bytes):
    source = tmp_path / "set"
    sizes = {"main": main_bytes, "small": 1, "large": LARGE_BYTES, "gone": LARGE_BYTES}
    for name, size in sizes.items():
        write(source / name, "o" * (size + 1))
    os.link(source / "small", source / "twin")
    copy = get(client, source)
    assert [(copy / name).stat().st_nlink for name in ("large", "gone")] == [2, 2]
    write(copy / "output", "job").chmod(0o444)
    link_to("output", copy / "latest")
    for name, size in sizes.items():
        write(source / name, "n" * size)
    (source / "gone").unlink()
    expected = {path.name: path.read_text() for path in source.iterdir()}
    expected |= {"output": "job", "latest": "job"}

    get(client, source / "main")
    assert {path.name: path.read_text() for path in copy.iterdir()} == expected

    assert client.get(source, strict=True, max_stale_s=3600).file_count == len(sizes) - 1
    assert {path.name: path.read_text() for path in copy.iterdir()} == expected
    assert [path.name for path in copy.iterdir() if path.is_symlink()] == ["latest"]


def test_a_new_ctime_does_not_make_an_outdated_sibling_look_recent(client, tmp_path):
    """It gets one whenever another user gains or loses a link to it."""
    part = get(client, write(tmp_path / "part", "old"))
    write(tmp_path / "part", "newer")
    main = write(tmp_path / "main", "main")
    touch(part)

    get(client, main)

    assert not part.exists() or part.read_text() == "newer"


def test_a_first_copy_leaves_no_outdated_copy_in_a_small_directory(client, tmp_path):
    part = get(client, write(tmp_path / "part", "old"))
    write(tmp_path / "part", "newer")

    get(client, write(tmp_path / "main", "main"))

    assert part.read_text() == "newer"


def test_an_unlinked_neighbour_is_not_transferred_again_if_it_was_current(client, tmp_path):
    copy = get(client, write(tmp_path / "part", "old"))

    list(ask(client.connections, Outdated([bytes(copy)], [copy.stat().st_ino], Treatment.REMOVE)))

    assert not os.path.lexists(copy)
    assert client.get(tmp_path / "part").hit


def test_removal_by_inode_spares_a_version_that_arrived_meanwhile(client, tmp_path):
    copy = get(client, write(tmp_path / "part", "old"))
    outdated = copy.stat().st_ino
    get(client, write(tmp_path / "part", "newer"))

    list(ask(client.connections, Outdated([bytes(copy)], [outdated], Treatment.REMOVE)))

    assert copy.read_text() == "newer"


def get_list(client, paths):
    answers = client.get_many(paths, strict=True)
    assert [line for answer in answers for line in answer.complaints()] == []
    return Path(answers[0])


@pytest.mark.slow
@pytest.mark.parametrize("cached_by", ["file", "list", "directory"])
@pytest.mark.parametrize("renewed_by", ["list", "directory"])
def test_a_long_list_or_a_directory_leaves_no_outdated_index(
    client, tmp_path, cached_by, renewed_by
):
    files = [write(tmp_path / f"set/{n}", "old") for n in range(SELECTION_FILES_MIN)]
    others = [write(tmp_path / f"set/other{n}", "old") for n in range(4 * SAMPLE_MAX)]
    data, index = files[0], write(tmp_path / "set/0.index", "old")
    ways = {"file": [data, index], "list": [*files, index], "directory": [data.parent]}
    get_list(client, [*ways[cached_by], *others])
    write(data, "newer")
    write(index, "newer")

    copy = get_list(client, files if renewed_by == "list" else [data.parent])

    directory = copy.parent if renewed_by == "list" else copy
    assert [(directory / each.name).read_text() for each in (data, index)] == ["newer"] * 2


def test_a_short_list_that_replaces_a_file_of_a_directory_checks_all_siblings(client, tmp_path):
    data, other = write(tmp_path / "set/data", "old"), write(tmp_path / "set/other", "old")
    os.link(data, tmp_path / "set/twin")
    client.get(data.parent)
    write(data, "newer")
    write(other, "newer")

    copy = get_list(client, [data, other])

    assert (copy.parent / "twin").read_text() == "newer"


def test_a_second_hard_link_does_not_follow_a_file_that_is_replaced(client, tmp_path):
    data = write(tmp_path / "set/a/data", "x" * LARGE_BYTES)
    (tmp_path / "set/b").mkdir()
    os.link(data, tmp_path / "set/b/twin")
    copy = Path(client.get(tmp_path / "set"))
    write(tmp_path / "new", "newer").rename(data)

    client.get(data)

    assert (copy / "b/twin").stat().st_size == LARGE_BYTES


@pytest.fixture
def compared(monkeypatch):
    """The names of the sources that the check of siblings has opened."""
    names, open_source = [], siblings.open_source

    def note(path):
        names.append(os.fsdecode(os.path.basename(path)))
        return open_source(path)

    monkeypatch.setattr(siblings, "open_source", note)
    return names


@pytest.mark.slow
def test_the_members_of_a_long_list_are_not_compared_again(client, tmp_path, compared):
    large = write(tmp_path / "large", "o" * LARGE_BYTES)
    files = [large, *(write(tmp_path / str(n), "old") for n in range(SELECTION_FILES_MIN))]
    get_list(client, files)
    write(large, "n" * LARGE_BYTES)
    write(files[1], "newer")

    get_list(client, files)

    assert set(compared) <= {"large"}


@pytest.mark.parametrize("way", ["get_all", "aio", "directory beside it"])
async def test_each_way_of_getting_a_file_checks_its_siblings(node, client, tmp_path, way):
    data, index = write(tmp_path / "set/data", "old"), write(tmp_path / "set/index", "old")
    copy = get_list(client, [index, data])
    write(data, "newer")
    write(index, "newer")

    if way == "get_all":
        next(client.get_all([bytes(data)]))
    elif way == "aio":
        async with aio.Client(bytes(node.socket)) as async_client:
            await async_client.get(data)
    else:
        (answer, _) = get_answers(
            Request(client.connections, [bytes(data), bytes(write(tmp_path / "d/f", "").parent)])
        )
        assert answer.cached

    assert copy.read_text() == "newer"


def test_the_links_of_a_job_stay_beside_a_new_version(client, tmp_path):
    data, part = write(tmp_path / "data", "old"), write(tmp_path / "part", "old")
    write(tmp_path / "at_the_source_too", "other")
    copy = get_list(client, [data, write(tmp_path / "unchanged", "old"), part]).parent
    links = {"own": "unchanged", "at_the_source_too": "unchanged", "to_outdated": "part"}
    for name, text in links.items():
        link_to(text, copy / name)
    write(data, "newer")
    write(part, "newer")

    get(client, data)

    assert {name: os.readlink(copy / name) for name in links} == links


def test_an_alias_of_an_outdated_copy_shows_its_source(client, link):
    data = write(link.with_name("data"), "old")
    alias = get_list(client, [link, data])
    write(link, "newer weights")
    get(client, write(data, "newer"))
    assert alias.read_text() == "newer weights"

    link_to(write(link.parent / "../blobs/other", "other weights"), link)
    get(client, write(data, "the newest"))
    assert alias.read_text() == "other weights"


@pytest.mark.parametrize("pinned", [False, True])
def test_a_file_of_a_job_causes_no_warning_and_no_download(node, client, tmp_path, pinned):
    data, index = write(tmp_path / "data", "old"), write(tmp_path / "index", "old")
    copy = get_list(client, [index, data])
    if pinned:
        list(ask(client.connections, Pin([bytes(index)])))
    own = write(copy.with_name("own"), "by the job")
    own.chmod(0o444)
    copy.unlink()
    os.link(own, copy)
    write(data, "newer")
    write(index, "newer")

    get(client, data)

    assert own.read_text() == copy.read_text() == "by the job"
    assert len("newer") not in [each["size_bytes"] for each in node.listed(index)]


def test_an_older_file_of_a_job_does_not_make_each_first_copy_check_all(client, tmp_path, compared):
    copy = get(client, write(tmp_path / "first", "old"))
    write(copy.with_name("own"), "by the job")
    files = [write(tmp_path / str(n), "new") for n in range(5)]
    touch(tmp_path)  # the copies are made in a later tick of the kernel's clock

    for file in files:
        get(client, file)

    assert set(compared) == {"first", "own"}


@pytest.mark.slow
@pytest.mark.parametrize("lasts", [False, True])
def test_a_lack_of_descriptors_keeps_no_outdated_copy_unnoticed(
    client, tmp_path, monkeypatch, lasts
):
    data, *parts = (write(tmp_path / name, "old") for name in ("data", "a", "b", "c"))
    copies = [get(client, path) for path in (data, *parts)]
    for path in (data, *parts):
        write(path, "newer")
    attempts, real_open = Counter(), os.open

    def crowded_open(path, *arguments, **keywords):
        attempts[path] += 1
        if path in map(bytes, parts) and (lasts or attempts[path] == 1):
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        return real_open(path, *arguments, **keywords)

    monkeypatch.setattr(os, "open", crowded_open)
    answer = client.get(data)

    assert lasts or {copy.read_text() for copy in copies} == {"newer"}
    assert ("too many files are open" in "".join(answer.complaints())) == lasts


@pytest.mark.parametrize("way", ["listed", "asked", "asked, in a directory's copy"])
def test_a_fetched_file_renews_its_sidecars_among_any_number_of_copies(
    client, tmp_path, monkeypatch, way
):
    if way != "listed":
        monkeypatch.setattr(siblings, "BYTES_PER_LS", 0)
    others = [write(tmp_path / f"s{number}.bai", "old") for number in range(2, 4 * SAMPLE_MAX)]
    indexes = [write(tmp_path / name, "old") for name in ("s1.bai", "s1.bam.bai")]
    if way.endswith("copy"):
        client.get(tmp_path, strict=True)
    copies = [Path(get(client, path)) for path in (*indexes, *others)]
    for path in (*indexes, others[8]):
        path.write_text("the new one")

    get(client, write(tmp_path / "s1.bam", "reads"))

    assert [copy.is_symlink() for copy in copies[:2]] == [False, False]
    assert [copy.read_text() for copy in copies[:2]] == ["the new one"] * 2
    assert (others[8].name, copies[10].read_text()) == ("s10.bai", "the new one")


def test_a_fetched_file_renews_even_its_unclaimed_sidecars(client, tmp_path):
    indexes = [write(tmp_path / name, "old") for name in ("s1.bai", "s1.bam.bai")]
    copies = list(map(Path, client.iter_files(indexes)))  # which claims nothing
    for path in indexes:
        path.write_text("the new one")

    get(client, write(tmp_path / "s1.bam", "reads"))

    assert [copy.read_text() for copy in copies] == ["the new one"] * 2


@pytest.mark.parametrize("is_alias", [False, True])
def test_only_the_sidecars_of_an_alias_need_a_listing(client, tmp_path, monkeypatch, is_alias):
    monkeypatch.setattr(siblings, "BYTES_PER_LS", 0)
    listed, starting_with = [], siblings.Sidecars._starting_with
    monkeypatch.setattr(
        siblings.Sidecars, "_starting_with", lambda *it: listed.append(it) or starting_with(*it)
    )
    path = write(tmp_path / "s1.bam", "reads")

    get(client, link_to(path, tmp_path / "named/s2.bam") if is_alias else path)

    assert len(listed) == is_alias


def test_a_small_file_does_not_wait_for_a_large_sidecar_but_for_its_own_index(client, tmp_path):
    others = [write(tmp_path / name, "old") for name in ("s1.bam", "s1.json.idx")]
    reads, index = map(Path, client.iter_files(others))  # which claims nothing
    size_bytes = (16 << 20) + 1
    for path in others:
        os.truncate(path, size_bytes)

    get(client, write(tmp_path / "s1.json", "{}"))

    assert (os.path.lexists(reads), index.lstat().st_size) == (False, size_bytes)


@pytest.mark.parametrize("is_alias", [False, True])
@pytest.mark.parametrize("has_job", [False, True])
def test_an_outdated_sibling_is_fetched_for_a_job_and_else_removed(
    client, tmp_path, has_job, is_alias
):
    data, labels = write(tmp_path / "set/data", "old"), tmp_path / "set/labels"
    link_to(write(tmp_path / "blob1", "old"), labels) if is_alias else write(labels, "old")
    [copy] = [get(client, labels)] if has_job else map(Path, client.iter_files([labels]))
    get(client, data)
    link_to(write(tmp_path / "blob2", "newer"), labels) if is_alias else write(labels, "newer")

    get(client, write(data, "newer"))

    assert os.path.lexists(copy) == has_job
    assert not has_job or (copy.read_text(), copy.samefile(labels)) == ("newer", False)


# --- renewals that fail --------------------------------------------------------------------------


def rewrite(*paths, too_large=None):
    for path in paths:
        write(path, "newer")
    if too_large:
        too_large.write_bytes(b"x" * TIGHT_BYTES)


def texts(directory):
    return {path.name: path.read_text() for path in directory.iterdir()}


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 40])
def test_a_failed_renewal_affects_only_the_files_that_have_changed(
    tight, tmp_path, compared, count
):
    weights, graph, *same = (write(tmp_path / f"set/{n}", "old") for n in range(count + 2))
    touch(tmp_path)  # the copies are made in a later tick of the kernel's clock
    copy = get_list(tight, [weights, graph, *same])
    rewrite(graph, too_large=weights)

    for _ in ("a miss", "a hit"):
        changed, *others = tight.get_many([graph, *same])
        assert changed == str(graph)
        assert "0' beside it is outdated: " in changed.reason
        assert all(answer.hit for answer in others)
    compared.clear()
    assert (tight.get(same[0]).hit, compared) == (True, [])
    assert not tight.get(write(tmp_path / "set/added", "new")).cached

    rewrite(weights)
    assert get(tight, graph).read_text() == copy.read_text() == "newer"


@pytest.mark.slow
@pytest.mark.parametrize("asked", [["graph"], ["graph", "vocabulary"], ["added"]], ids=" ".join)
@pytest.mark.parametrize("cached_by", ["file", "directory"])
def test_a_failed_renewal_leaves_a_job_all_its_old_files(tight, tmp_path, cached_by, asked):
    names = ["graph", "graph.idx", "vocabulary", "weights", "deleted"]
    *changed, weights, deleted = files = [write(tmp_path / "set" / name, "old") for name in names]
    copy = get_list(tight, files).parent if cached_by == "file" else get(tight, weights.parent)
    rewrite(*changed, tmp_path / "set/added", too_large=weights)
    deleted.unlink()
    paths = [tmp_path / "set" / name for name in asked]

    for _ in ("a miss", "a hit"):
        assert tight.get_many(paths) == list(map(str, paths))
        assert [texts(copy)[name] for name in names] == ["old"] * len(names)

    rewrite(weights)
    get_list(tight, paths)
    assert [texts(copy).get(name) for name in names] == [*["newer"] * 4, None]


@pytest.mark.slow
@pytest.mark.parametrize("seen_in", ["the weights", "the directory"])
def test_a_failed_renewal_affects_all_files_of_a_swapped_directory(tight, tmp_path, seen_in):
    now, prepared = tmp_path / "model/set", tmp_path / "model.new/set"
    for directory in (now, prepared):
        write(directory / "config", directory.parent.name)
        write(directory / "weights", "old")
    rewrite(too_large=prepared / "weights")
    touch(tmp_path)  # the copy is made in a later tick of the kernel's clock
    copy = get(tight, now / "weights")
    if seen_in == "the directory":
        touch(prepared / "weights")
    now.parent.rename(tmp_path / "model.old")
    prepared.parent.rename(now.parent)
    if seen_in == "the weights":
        write(now.parent / "log", "hides the rename")
    write(now / "added", "new")

    for name in ("added", "config", "config"):
        assert tight.get(now / name) == str(now / name)
    assert copy.read_text() == "old"


@pytest.mark.slow
def test_a_renewal_goes_on_once_an_old_copy_has_made_room(client, tmp_path):
    asked, lost, refused, _ = files = [write(tmp_path / name, "old") for name in "abcd"]
    copy = get_list(client, files).parent
    rewrite(*files)
    real_get = Renewal._get

    def get_without_room(renewal, sources, links=(), *, defers=False):
        if not defers:
            return real_get(renewal, sources, links)
        real_get(renewal, [bytes(lost)])
        no_room = Answer(bytes(refused), bytes(refused), reason="no room")
        answers = real_get(renewal, sources, defers=True)
        return [no_room if answer.asked == str(refused) else answer for answer in answers]

    with mock.patch.object(Renewal, "_get", get_without_room):
        get(client, asked)

    assert texts(copy) == dict.fromkeys("abcd", "newer")


def test_a_file_that_waits_for_its_siblings_reports_its_own_transfer(client, tmp_path):
    files = [write(tmp_path / name, "old") for name in ("a", "b", "c")]
    get_list(client, files)
    rewrite(*files)

    first, second = client.get_many(files[:2], strict=True)

    assert (first.hit, first.replaced, first.from_file_server_bytes) == (False, True, len("newer"))
    assert (first.deferred, second.deferred) == (False, False)
    assert set(texts(Path(second).parent).values()) == {"newer"}


@pytest.mark.slow
@pytest.mark.parametrize("names", [("x.bam", "x.bam.bai"), ("x.bai", "x.bam")], ids=" after ".join)
def test_a_sidecar_that_cannot_be_renewed_is_removed_even_under_a_job(tight, tmp_path, names):
    other, asked = (tmp_path / name for name in names)
    copy = get(tight, write(other, "old"))
    rewrite(asked, too_large=other)

    assert get(tight, asked).read_text() == "newer"

    assert not os.path.lexists(copy)


@pytest.mark.slow
@pytest.mark.parametrize("is_claimed", [False, True])
def test_a_sidecar_that_cannot_be_renewed_holds_its_file_back_only_for_a_job(
    tight, tmp_path, is_claimed
):
    data, index = write(tmp_path / "x.bam", "old"), write(tmp_path / "x.bam.bai", "old")
    copy = get(tight, data)
    list(tight.get_many([index]) if is_claimed else tight.iter_files([index]))
    rewrite(data, too_large=index)

    assert tight.get(data).cached != is_claimed

    both_old = {"x.bam": "old", "x.bam.bai": "old"}
    assert texts(copy.parent) == (both_old if is_claimed else {"x.bam": "newer"})


@pytest.mark.slow
def test_many_small_siblings_are_renewed_in_one_request(client, tmp_path):
    files = [write(tmp_path / f"set/{n}", "old") for n in range(SELECTED_MIN + 1)]
    copy = get(client, tmp_path / "set")
    rewrite(*files)

    with mock.patch.object(InFlight, "ask", autospec=True, side_effect=InFlight.ask) as singly:
        get(client, files[0])

    assert {call.args[1].asked for call in singly.call_args_list} == {bytes(files[0])}
    assert texts(copy) == texts(tmp_path / "set") == texts(get(client, tmp_path / "set"))


# --- the indexes of jobs -------------------------------------------------------------------------


def add_files(directory, *names):
    """Write as a job would, in an earlier tick of the kernel's clock than what follows."""
    for name in names:
        touch(write(directory / name, "by a job"))
    touch(directory)


@pytest.mark.parametrize("way", ["file", "alias", "sibling", "directory", "file of a directory"])
def test_a_jobs_index_goes_with_its_files_former_version(client, tmp_path, way):
    reference, notes = tmp_path / "set/ref.fa", write(tmp_path / "set/notes", "old")
    if way == "alias":
        link_to(write(tmp_path / "blob", "old"), reference)
    write(reference, "old")
    is_whole = way.endswith("directory")
    copy = get(client, notes.parent) if is_whole else get_list(client, [reference, notes]).parent
    add_files(copy, "ref.fa.fai", "ref.fa.bwt", "ref.fa.scores", "ref.fai", "other.fa.fai")
    asked = {"sibling": notes, "directory": notes.parent}.get(way, reference)
    assert get(client, asked) and (copy / "ref.fa.fai").exists()
    rewrite(reference, notes)

    answer = client.get(asked, strict=True)

    (complaint,) = answer.complaints()
    assert "removed 'ref.fa.bwt', 'ref.fa.fai', which a job had built" in complaint
    assert set(texts(copy)) == {"notes", "ref.fa", "ref.fa.scores", "ref.fai", "other.fa.fai"}


@pytest.mark.slow
@pytest.mark.parametrize("size_bytes", [3, LARGE_BYTES])
@pytest.mark.parametrize("first", ["file", "directory"])
def test_a_jobs_index_stays_while_its_file_has_the_same_bytes(client, tmp_path, first, size_bytes):
    reference = write(tmp_path / "set/ref.fa", "a" * size_bytes)
    notes, link = write(tmp_path / "set/notes", "old"), tmp_path / "set/link.fa"
    link.symlink_to("ref.fa")
    copy = get_list(client, [link, notes]).parent if first == "file" else get(client, link.parent)
    add_files(copy, "ref.fa.bwt", "link.fa.bwt")

    def indexes_after(asked):
        client.get(asked, strict=True)
        return len(list(copy.glob("*.bwt")))

    for asked in (link.parent, reference, notes, link, link.parent):
        touch(reference)
        touch(notes)
        assert indexes_after(asked) == 2

    former = reference.stat()
    write(reference, "b" * size_bytes)
    os.utime(reference, ns=(former.st_atime_ns, former.st_mtime_ns))
    assert indexes_after(reference if first == "file" else link.parent) == 0


def test_an_iterator_removes_a_jobs_index_of_a_former_version(client, tmp_path):
    changed, same, target = (write(tmp_path / name, "old") for name in ("a", "b", "c"))
    (link := tmp_path / "link").symlink_to("c")
    files = [changed, same, link]
    copy = get_list(client, files).parent
    add_files(copy, "a.fai", "a.scores", "b.fai", "c.fai", "link.fai")
    rewrite(changed, target)

    has_index = [os.path.exists(path + ".fai") for path in client.iter_files(files)]

    assert has_index == [False, True, False]
    assert {path.name for path in copy.glob("*.*")} == {"a.scores", "b.fai"}


@pytest.mark.parametrize("is_listed", [False, True])
@pytest.mark.parametrize("text", ["old", "new"])
def test_the_index_of_an_alias_goes_if_that_leads_to_other_bytes(client, tmp_path, text, is_listed):
    first, second = write(tmp_path / "v1/ref", "old"), write(tmp_path / "v2/ref", text)
    (link := tmp_path / "ref.fa").symlink_to(first)
    directory = get_list(client, [link, first, second]).parent
    add_files(directory, "ref.fa.fai")
    link.unlink()
    link.symlink_to(second)

    answer, *_ = client.get_many([link, first] if is_listed else [link], strict=True)

    assert (directory / "ref.fa.fai").exists() == (text == "old")
    assert ("removed 'ref.fa.fai'" in answer.reason) == (text == "new")


@pytest.mark.parametrize("is_listed", [False, True])
@pytest.mark.parametrize("change", ["chmod", "rewrite", "retarget"])
@pytest.mark.parametrize("place", ["another mount", "a cached directory"])
def test_the_index_of_an_alias_in_a_numbered_directory_goes_with_the_bytes(
    client, tmp_path, place, change, is_listed
):
    first, second = write(tmp_path / "v1/ref", "old"), write(tmp_path / "v2/ref", "new")
    get_list(client, [first, second])
    parent = "/dev/shm" if place == "another mount" else tmp_path
    with tempfile.TemporaryDirectory(dir=parent) as directory:
        link = link_to(first, Path(directory, "ref.fa"))
        if place == "a cached directory":
            get(client, link.parent)  # its copy has a regular file at the link's path
        alias = get(client, link)
        assert ALIASES_DIRECTORY in alias.parts
        add_files(alias.parent, "ref.fa.fai")
        if change == "chmod":
            first.chmod(0o600)
        elif change == "rewrite":
            rewrite(first)
        else:
            link.unlink()
            link.symlink_to(second)

        answer, *_ = client.get_many([link, second] if is_listed else [link], strict=True)

    assert answer == str(alias)
    assert alias.with_name("ref.fa.fai").exists() == (change == "chmod")
    assert ("removed 'ref.fa.fai'" in answer.reason) == (change != "chmod")


@pytest.mark.parametrize("above", ["nothing", "a directory", "a link"])
def test_the_index_of_an_alias_stays_if_the_link_gets_another_alias(client, tmp_path, above):
    """A job in a container sees the link on another mount. ``above``: in the other's cache path."""
    first, second = write(tmp_path / "v1/ref", "old"), write(tmp_path / "v2/ref", "new")
    link = link_to(first, tmp_path / "work/ref.fa")
    with mock.patch.object(link_names, "_on_same_mount", return_value=False):
        numbered = get(client, link)
    add_files(numbered.parent, "ref.fa.fai")
    usual_directory = get(client, first).parent.with_name("work")
    if above == "a directory":
        usual_directory.mkdir()
    elif above == "a link":
        usual_directory.symlink_to("v1")
    link.unlink()
    link.symlink_to(second)

    is_same_alias = client.get(link) == str(numbered)

    assert is_same_alias == (above == "a link")
    assert numbered.with_name("ref.fa.fai").exists() != is_same_alias


def test_a_link_with_too_long_a_path_gets_an_alias(client, tmp_path, monkeypatch):
    target = write(tmp_path / "ref", "text")
    get(client, target)
    monkeypatch.chdir(tmp_path)
    for _ in range(17):
        os.mkdir("d" * 250)
        os.chdir("d" * 250)
    os.symlink(target, "ref.fa")

    aliases = [get(client, "ref.fa"), get_list(client, ["ref.fa", target])]

    assert [alias.read_text() for alias in aliases] == ["text", "text"]


@pytest.mark.parametrize(
    ("is_on_other_mount", "has_variable"), [(False, False), (True, False), (True, True)]
)
def test_a_list_of_retargeted_links_needs_few_descriptors(
    node, client, tmp_path, is_on_other_mount, has_variable
):
    """Each link needs a request of its own, and each connection reads the settings."""
    settings = write(tmp_path / "config.toml", f'[daemon]\nsocket = "{node.socket}"\n')
    program = (
        "import resource, sys, swarmcache\n"
        "resource.setrlimit(resource.RLIMIT_NOFILE, (32, 32))\n"
        "print(*swarmcache.get_many(sys.argv[1:], strict=True), sep='\\n')"
    )
    env = {**os.environ, "SWARMCACHE_SOCKET": "", "SWARMCACHE_CONFIG": str(settings)}
    if has_variable:
        env["SWARMCACHE_DAEMON__SOCKET"] = str(node.socket)
    with tempfile.TemporaryDirectory(dir="/dev/shm" if is_on_other_mount else tmp_path) as work:
        names = [str(number) for number in range(40)]
        links = [link_to(write(tmp_path / "v1" / it, "old"), Path(work, it)) for it in names]
        directory = get_list(client, links).parent
        add_files(directory, *(f"{name}.fai" for name in names))
        for link in links:
            link.unlink()
            link.symlink_to(write(tmp_path / "v2" / link.name, "new"))

        words = [sys.executable, "-c", program, *links]
        printed = subprocess.check_output(words, env=env, cwd=PACKAGE_PARENT, text=True)

    assert printed.splitlines() == [str(directory / name) for name in names]
    assert texts(directory) == dict.fromkeys(names, "new")


def test_links_that_take_each_others_descriptors_are_opened_alone(client, tmp_path, monkeypatch):
    links = [link_to(write(tmp_path / "v1" / name, name), tmp_path / name) for name in "ab"]
    attempts, alias_paths = Counter(), link_names.alias_paths

    def crowded(asked, *arguments):
        attempts[asked] += 1
        if attempts[asked] == 1:
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        return alias_paths(asked, *arguments)

    monkeypatch.setattr(link_names, "alias_paths", crowded)

    assert [answer.cached for answer in client.get_many(links)] == [True, True]


def test_a_batch_names_the_indexes_of_files_that_changed_after_their_removal(client, tmp_path):
    files = [write(tmp_path / str(number), "old") for number in range(8)]
    directory = get_list(client, files).parent
    add_files(directory, "0.fai", "1.fai")
    list(ask(client.connections, Rm([bytes(file) for file in files])))
    rewrite(files[1])

    answers = client.get_many(files, strict=True)

    assert [path.name for path in directory.glob("*.fai")] == ["0.fai"]
    assert [number for number, it in enumerate(answers) if "'1.fai'" in it.reason] == [1]
