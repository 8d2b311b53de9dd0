"""``cp`` of links to cached copies, and of the links in them."""

import errno
import os
import shutil
import venv
from pathlib import Path

import pytest

from swarmcache import Client
from swarmcache.directories.views.client.requests import link_into_view, reset_view
from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.system.copies import user_directory_of
from swarmcache.values.locations import LINK_MTIME_NS
from swarmcache.writeback.copy import copy_files
from swarmcache.writeback.link_targets import ONLY_IN_CACHE, UNEDITED
from tests.support.local_daemons import LocalDaemons
from tests.support.writeback.copies import cp, errors, replace, visible

pytestmark = pytest.mark.slow
LARGE = b"x" * (2 << 20)


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    with LocalDaemons(tmp_path_factory.mktemp("links")) as local:
        local.start_tracker()
        with Client(local.start_daemon().socket) as client:
            yield client


@pytest.fixture
def get(client):
    return lambda path: Path(client.get(path, strict=True))


@pytest.fixture
def work(tmp_path):
    (tmp_path / "work").mkdir()
    return tmp_path / "work"


@pytest.fixture
def data(tmp_path):
    (top := tmp_path / "project/data").mkdir(parents=True)
    (top / "empty").mkdir()
    for name in "abc":
        (top / name).write_text("first")
    return top


@pytest.fixture
def twins(data):
    """Two names of a large file."""
    (data / "large").write_bytes(LARGE)
    os.link(data / "large", data / "second")
    return data


def with_second_as_link(copy):
    """Store the second name of ``twins`` as an earlier release has."""
    (copy / "second").unlink()
    (copy / "second").symlink_to("large")
    return copy


def plain_cp(*paths):
    *sources, destination = map(os.fsencode, paths)
    return list(copy_files(BaseClient(b"/nonexistent/daemon.sock"), sources, destination))


@pytest.fixture(params=["shared", "in a view"])
def place(request, client):
    """Gives the path at which a job has a copy: the shared one, or that in its own tree."""

    def in_view(copy):
        view = Path(os.fsdecode(user_directory_of(bytes(copy))), "swarmcache-view-0")
        path = view / copy.relative_to(view.parent)
        reset_view(client.connections, bytes(view), lambda: None)
        assert not link_into_view(client.connections, [bytes(path)], []).must_repeat
        return path

    return Path if request.param == "shared" else in_view


@pytest.mark.parametrize("is_edited", [False, True])
def test_only_an_edited_copy_replaces_its_original(get, work, data, place, is_edited):
    (work / "a").symlink_to(copy := place(get(data / "a")))
    (data / "a").write_text("by the user")
    if is_edited:
        replace(copy, b"by the job")

    assert errors(cp(work / "a", data)) == {}
    assert (data / "a").read_text() == ("by the job" if is_edited else "by the user")


def test_a_link_to_the_copy_of_another_file_is_followed(get, work, data):
    (work / "b").symlink_to(get(data / "a"))
    (data / "b").write_text("other")

    assert (errors(cp(work / "b", data)), (data / "b").read_text()) == ({}, "first")


def test_of_a_linked_directory_only_edits_and_missing_files_arrive(get, work, data):
    (work / "data").symlink_to(copy := get(data))
    (data / "a").write_text("user")
    (data / "c").unlink()
    replace(copy / "b", b"job")
    (copy / "new").mkdir()

    assert errors(cp(work / "data", data.parent)) == {}
    assert visible(data) == {"a": b"user", "b": b"job", "c": b"first", "empty": False, "new": False}


def test_edits_do_not_reach_a_directory_behind_a_link(get, work, data):
    (link := data.with_name("input")).symlink_to("data")
    (work / "input").symlink_to(copy := get(link))
    (work / "result").write_text("done")
    replace(copy / "b", b"job")
    before = visible(data)

    outcomes = cp(work / "input", work / "result", data.parent)

    assert (errors(outcomes), visible(data), os.readlink(link)) == ({}, before, "data")
    assert data.with_name("result").read_text() == "done"
    assert any("edits" in note for outcome in outcomes for note in outcome.notes)


def test_an_edited_file_is_written_through_a_link_to_its_original(get, work, data):
    (link := data.with_name("input")).symlink_to("data/a")
    (work / "input").symlink_to(copy := get(link))
    replace(copy.resolve(), b"job")

    assert errors(cp(work / "input", data.parent)) == {}
    assert (os.readlink(link), link.read_text()) == ("data/a", "job")


@pytest.mark.parametrize("name", [".", "input"])
def test_a_link_to_the_original_stays(get, work, data, name):
    (link := data.with_name("input")).symlink_to("data")
    (work / "input").symlink_to(get(link))

    assert (errors(cp(f"{work}/{name}", data.parent)), os.readlink(link)) == ({}, "data")


def test_a_link_of_the_cache_arrives_as_one_to_the_original(get, work, data, tmp_path, place):
    (mesh := tmp_path / "mesh").write_bytes(b"m" * (2 << 20))
    (data / "mesh").symlink_to(mesh)
    (data / "inner").symlink_to(data / "a")
    (data / "empty/up").symlink_to("../a")
    copy = place(get(data))
    (copy / "of_job").symlink_to("../other")

    assert errors(cp(f"{copy}/.", work) + cp(f"{copy}/empty/.", work)) == {}

    texts = [os.readlink(work / name) for name in ("mesh", "inner", "up", "of_job")]
    assert texts == [str(mesh), "a", "../a", "../other"]


def test_a_link_into_the_copy_of_its_destination_replaces_nothing(get, work, data):
    (work / "data").symlink_to(get(data) / "a")

    assert (errors(cp(f"{work}/.", data.parent)), data.is_dir()) == ({}, True)


def test_a_file_that_the_cache_stores_as_a_link_arrives_as_a_file(get, work, twins):
    (twins / "current").symlink_to("large")
    copy = with_second_as_link(get(twins))
    (copy / "a").unlink()
    (copy / "a").symlink_to("large")
    assert (copy / "second").is_symlink()

    assert errors(cp(f"{copy}/.", work)) == {}

    assert {path.name for path in work.iterdir() if path.is_symlink()} == {"a", "current"}
    assert (work / "second").read_bytes() == LARGE


@pytest.mark.parametrize("source", ["{copy}/.", "{work}/data/.", "{work}/second"])
def test_an_unedited_file_that_is_stored_as_a_link_leaves_its_original(get, work, twins, source):
    copy = with_second_as_link(get(twins))
    (work / "data").symlink_to(copy)
    (work / "second").symlink_to(copy / "second")
    replace(twins / "second", b"user")

    assert errors(cp(source.format(copy=copy, work=work), twins)) == {}

    assert not (twins / "second").is_symlink()
    assert (twins / "second").read_bytes() == b"user"


@pytest.mark.parametrize("stored", [Path, with_second_as_link])
def test_a_replaced_file_does_not_reach_its_second_name(get, twins, stored):
    replace((copy := stored(get(twins))) / "large", b"job")

    assert errors(cp(f"{copy}/.", twins)) == {}

    assert [(twins / name).read_bytes() for name in ("large", "second")] == [b"job", LARGE]


def test_a_named_file_that_is_stored_as_a_link_restores_its_original(get, twins):
    copy = get(twins)
    (twins / "large").write_bytes(b"half an update")

    assert errors(cp(copy / "large", copy / "second", twins)) == {}

    assert [(twins / name).read_bytes() for name in ("large", "second")] == [LARGE, LARGE]


def test_a_linked_copy_with_a_file_that_is_stored_as_a_link_is_unedited(get, work, twins):
    (work / "data").symlink_to(get(twins))

    [*_, outcome] = cp(work / "data", twins.parent)

    assert (outcome.destination, outcome.notes) == (bytes(twins), [UNEDITED])


@pytest.mark.parametrize("copy", [cp, plain_cp])
def test_a_jobs_link_in_place_of_a_copy_is_an_edit(get, work, data, copy):
    (cached := get(data) / "b").unlink()
    cached.symlink_to("a")
    (work / "b").symlink_to(cached)
    (data / "b").write_text("by the user")

    assert (errors(copy(work / "b", data)), (data / "b").read_text()) == ({}, "first")


@pytest.fixture
def dataset(data, tmp_path):
    """A directory outside ``data``, of which a copy of ``data`` has a copy named ``input``."""
    (top := tmp_path / "dataset").mkdir()
    (top / "file").write_text("first")
    (data / "input").symlink_to("../../dataset")
    return top


@pytest.mark.parametrize("is_edited", [False, True])
def test_a_projects_link_gives_way_only_to_edits(get, work, data, dataset, is_edited):
    (work / "input").symlink_to(get(data) / "input")
    if is_edited:
        (work / "input/result").write_text("done")

    assert errors(cp(work / "input", data)) == {}

    assert (data / "input").is_symlink() != is_edited
    assert (data / "input/result").exists() == is_edited


def test_a_projects_link_stays_if_the_user_has_turned_it_to_other_data(get, work, data, dataset):
    (work / "input").symlink_to(get(data) / "input")
    (data / "input").unlink()
    (data / "input").symlink_to("empty")

    assert (errors(cp(work / "input", data)), os.readlink(data / "input")) == ({}, "empty")


@pytest.mark.parametrize(("copy", "name"), [(cp, "."), (cp, "file"), (plain_cp, "file")])
def test_an_original_behind_a_projects_link_stays(get, work, data, dataset, copy, name):
    (work / "file").symlink_to(get(data) / "input/file")
    (dataset / "file").write_text("by the user")

    assert errors(copy(f"{work}/{name}", data / "input")) == {}

    assert (dataset / "file").read_text() == "by the user"


@pytest.mark.parametrize("is_edited", [False, True])
def test_without_r_only_an_edited_copy_replaces_a_changed_original(get, work, data, is_edited):
    (work / "a").symlink_to(copy := get(data / "a"))
    (data / "a").write_text("by the user")
    if is_edited:
        replace(copy, b"by the job")

    assert errors(plain_cp(work / "a", data)) == {}
    assert (data / "a").read_text() == ("by the job" if is_edited else "by the user")


@pytest.mark.parametrize("way", ["copy", "link of the cache", "link of run"])
def test_without_r_a_path_from_swarmcache_restores_the_original(get, data, tmp_path, way):
    (data / "current").symlink_to("a")
    source = get(data) / ("a" if way == "copy" else "current")
    if way == "link of run":
        (links := tmp_path / "swarmcache-1000-job.paths").mkdir()
        (links / "a").symlink_to(source)
        source = links / "a"
    (data / "a").write_text("half an update")

    assert (errors(plain_cp(source, data / "a")), (data / "a").read_text()) == ({}, "first")


def test_without_r_a_link_delivers_an_edit_that_keeps_size_and_mtime(get, work, data):
    (work / "a").symlink_to(copy := get(data / "a"))
    status = copy.stat()
    copy.chmod(0o644)
    copy.write_text("FIRST")
    os.utime(copy, ns=(status.st_atime_ns, status.st_mtime_ns))

    assert (errors(plain_cp(work / "a", data)), (data / "a").read_text()) == ({}, "FIRST")


@pytest.mark.parametrize("is_behind_link", [False, True])
@pytest.mark.parametrize(
    ("copy", "source", "destination"),
    [
        (cp, ".", "."),
        (cp, "venv", "."),
        (cp, "venv/.", "venv"),
        (cp, "venv/bin", "venv"),
        (plain_cp, "venv/bin/activate", "venv/bin"),
    ],
)
def test_the_copy_of_an_environment_never_replaces_its_original(
    client, work, tmp_path, is_behind_link, copy, source, destination
):
    (project := tmp_path / "project").mkdir()
    venv.create(original := tmp_path / ("v1" if is_behind_link else "project/venv"), symlinks=True)
    if is_behind_link:
        (project / "venv").symlink_to(original)
    (work / "venv").symlink_to(client.env(project / "venv", strict=True))
    before = (original / "bin/activate").read_text()

    assert errors(copy(f"{work}/{source}", project / destination)) == {}

    assert (project / "venv").resolve() == original
    assert (original / "bin/activate").read_text() == before


def test_what_a_job_has_made_in_an_environment_arrives_again_and_again(client, tmp_path):
    venv.create(original := tmp_path / "venv", symlinks=True)
    copy = Path(client.env(original, strict=True))
    (copy / "models").mkdir()

    for text in ("first", "second", ""):
        for name in ("models/latest", "notes"):
            (copy / name).write_text(text)

        assert errors(cp(copy / "models", original) + plain_cp(copy / "notes", original)) == {}
        assert [(original / name).read_text() for name in ("models/latest", "notes")] == [text] * 2


def put_link_of_cache(path, target):
    path.unlink()
    path.symlink_to(target)
    os.utime(path, ns=(LINK_MTIME_NS, LINK_MTIME_NS), follow_symlinks=False)


@pytest.fixture
def spread(get, data, tmp_path):
    """A copy of ``data`` whose file ``a`` is on another disk."""
    (tmp_path / "other").mkdir()
    with LocalDaemons(tmp_path / "other") as local:
        local.start_tracker()
        with Client(local.start_daemon().socket) as other:
            elsewhere = other.get(data / "a", strict=True)

    put_link_of_cache((copy := get(data)) / "a", elsewhere)
    return copy


def test_a_file_on_another_disk_arrives_although_its_original_is_gone(work, data, spread):
    shutil.rmtree(data)

    assert errors(cp(f"{spread}/.", work)) == {}

    assert ((work / "a").is_symlink(), (work / "a").read_text()) == (False, "first")


@pytest.mark.parametrize("remove", [shutil.rmtree, lambda data: (data / "a").unlink()])
def test_a_file_on_another_disk_restores_its_original(data, spread, remove):
    remove(data)

    assert errors(cp(f"{spread}/.", data)) == {}

    assert ((data / "a").is_symlink(), (data / "a").read_text()) == (False, "first")


def test_a_file_on_another_disk_replaces_a_file_that_is_not_its_original(work, spread):
    (work / "a").write_text("other")

    assert errors(cp(f"{spread}/.", work)) == {}

    assert (work / "a").read_text() == "first"


def test_an_original_that_cannot_be_examined_is_not_restored(data, spread, monkeypatch):
    (data / "a").write_text("user")
    lstat = os.lstat

    def failing(path, **keywords):
        if path == bytes(data / "a"):
            raise OSError(errno.EIO, "Input/output error")
        return lstat(path, **keywords)

    monkeypatch.setattr(os, "lstat", failing)

    notes = [note for outcome in cp(f"{spread}/.", data) for note in outcome.notes]

    assert UNEDITED in notes and (data / "a").read_text() == "user"


@pytest.mark.parametrize("is_edited", [False, True])
def test_a_file_on_another_disk_replaces_its_original_only_if_edited(data, spread, is_edited):
    (data / "a").write_text("user")
    if is_edited:
        replace((spread / "a").resolve(), b"job")

    assert errors(cp(f"{spread}/.", data)) == {}

    assert (data / "a").read_text() == ("job" if is_edited else "user")


def test_links_of_the_cache_that_lead_to_no_cached_file_stay_links(get, work, data):
    put_link_of_cache((copy := get(data)) / "a", data / "c")
    put_link_of_cache(copy / "b", "empty")

    assert errors(cp(f"{copy}/.", work)) == {}

    assert [os.readlink(work / name) for name in "ab"] == [str(data / "c"), "empty"]


def test_a_relocated_file_arrives_where_it_replaces_no_original(client, tmp_path):
    venv.create(original := tmp_path / "venv", symlinks=True)
    source = Path(client.env(original, strict=True), "bin/activate")
    (original / "bin/activate").unlink()
    (tmp_path / "activate").write_text("other")

    for directory in (tmp_path, original / "bin"):
        assert errors(plain_cp(source, directory)) == {}
        assert (directory / "activate").read_text() == source.read_text()


def test_a_link_to_the_second_name_of_another_file_is_followed(get, work, twins):
    (work / "a").symlink_to(get(twins) / "second")

    assert (errors(plain_cp(work / "a", twins)), (twins / "a").read_bytes()) == ({}, LARGE)


def test_without_r_a_link_to_a_cached_directory_is_refused(get, work, data):
    (work / "data").symlink_to(get(data))
    (data / "new").touch()
    os.utime(data, (1, 1))

    assert set(errors(plain_cp(work / "data", data.parent))) == {"data"}


def test_of_a_directory_behind_a_projects_link_only_the_edits_arrive(get, work, data, dataset):
    (work / "dataset").symlink_to(get(data) / "input")
    (work / "dataset/result").write_text("done")
    (dataset / "file").write_text("user")

    assert errors(cp(work / "dataset", dataset.parent)) == {}

    assert visible(dataset) == {"file": b"user", "result": b"done"}


@pytest.mark.parametrize("reason", ["it dangles", "other data"])
def test_an_unedited_copy_replaces_a_link_that_does_not_lead_to_its_data(
    get, work, data, dataset, reason
):
    (work / "input").symlink_to(get(data) / ("input" if reason == "it dangles" else "empty"))
    if reason == "it dangles":
        shutil.rmtree(dataset)

    assert errors(cp(work / "input", data)) == {}

    assert ((data / "input").is_symlink(), (data / "input").is_dir()) == (False, True)


@pytest.mark.parametrize("name", ["", "a"])
@pytest.mark.parametrize("is_relative", [False, True])
def test_a_link_to_a_copy_arrives_as_a_link_to_its_original(get, work, data, name, is_relative):
    copy = get(data) / name
    (work / "input").symlink_to(os.path.relpath(copy, work) if is_relative else copy)

    assert errors(cp(work, results := work.with_name("results"))) == {}

    assert (results / "input").readlink() == data / name


@pytest.mark.parametrize("exists", [False, True])
def test_a_link_to_what_only_a_cache_has_is_not_delivered(get, work, data, exists):
    copy, results = get(data), work.with_name("results")
    (work / "file").symlink_to(copy / "a")
    (work / "directory").symlink_to(copy / "empty")
    shutil.rmtree(data)
    if exists:
        results.mkdir()

    assert errors(cp(f"{work}/.", results)) == {"directory": ONLY_IN_CACHE}

    assert os.listdir(results) == ["file"]
    assert not (results / "file").is_symlink()
    assert (results / "file").read_text() == "first"


def test_a_link_to_an_edited_copy_arrives_as_that_file(get, work, data):
    replace((copy := get(data)) / "a", b"edited")
    (work / "a").symlink_to(copy / "a")

    assert errors(cp(work, results := work.with_name("results"))) == {}
    assert errors(cp(f"{work}/.", data)) == {}

    assert ((results / "a").read_text(), (data / "a").read_text()) == ("edited", "first")


@pytest.mark.parametrize("exists", [False, True])
def test_a_link_to_an_unpacked_archive_is_left_out_with_a_note(client, work, data, exists):
    archive = shutil.make_archive(str(data), "tar", data)
    (work / "input").symlink_to(client.extract(archive))
    (work / "result").write_text("result")
    results = work.with_name("results")
    if exists:
        results.mkdir()

    outcomes = cp(f"{work}/.", results)

    assert (errors(outcomes), os.listdir(results)) == ({}, ["result"])
    assert any(ONLY_IN_CACHE in each.notes for each in outcomes)


def test_a_link_to_a_result_in_the_copied_directory_leads_to_its_copy(get, work, data):
    copy = get(data)
    (copy / "step-1").mkdir()
    (copy / "latest").symlink_to(copy / "step-1")

    assert errors(cp(copy, work / "results")) == {}

    assert os.readlink(work / "results/latest") == "step-1"


def test_a_link_that_leaves_a_restored_directory_arrives_as_its_file(get, work, data):
    (data / "empty/link").symlink_to(data / "a")
    copy = get(data)
    shutil.rmtree(data)

    assert errors(cp(copy / "empty", work / "restored")) == {}

    assert (work / "restored/link").read_text() == "first"
