"""No form of ``cp`` replaces a file with a link that leads to it. The model is ``/bin/cp``."""

import os
import random
import shutil
import subprocess

import fsspec
import pytest

import swarmcache
from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.tools.cf import actions
from swarmcache.values.locations import OWN_DIRECTORY
from swarmcache.writeback.copy import copy_files
from swarmcache.writeback.link_targets import LINKED
from swarmcache.writeback.tree.stager import LINK_OVER_DIRECTORY
from tests.support.writeback.copies import cp, errors, hidden

NO_DAEMON = "/nonexistent/daemon.sock"
INPUT = "the only copy"

# The links of each layout. ``project/input`` is the input, or leads to it.
LAYOUTS = {
    "absolute": {"work/input": "{top}/project/input"},
    "relative": {"work/input": "../project/input"},
    "chain outside": {"work/input": "{top}/hop", "hop": "project/input"},
    "chain in the source": {"work/input": "hop", "work/hop": "{top}/project/input"},
    "chain in the destination": {"work/input": "{top}/project/hop", "project/hop": "input"},
    "linked parent": {"work/input": "{top}/alias/input", "alias": "project"},
    "parent of a link": {"work/input": "{top}/alias/../input", "alias": "project/sub"},
    "destination is a link": {"work/input": "{top}/project/input", "project/input": "../store"},
}


def build(top, links, *, is_directory=False):
    """Create a job's directory with a result, and a project with an input. Returns its file."""
    (top / "work").mkdir(parents=True)
    (top / "project/sub").mkdir(parents=True)
    (top / "work/result").write_text("result")

    place = top / ("store" if "project/input" in links else "project/input")
    if is_directory:
        place.mkdir()
    (place / "data" if is_directory else place).write_text(INPUT)

    for name, text in links.items():
        (top / name).symlink_to(text.format(top=top))
    return top / ("project/input/data" if is_directory else "project/input")


def cp_list(*paths):
    *sources, destination = map(os.fsencode, paths)
    return list(copy_files(BaseClient(NO_DAEMON), sources, destination))


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("is_directory", [False, True])
@pytest.mark.parametrize("form", ["work/.", "work/*"])
def test_a_recursive_copy_leaves_a_linked_input_alone(tmp_path, layout, is_directory, form):
    file = build(tmp_path, LAYOUTS[layout], is_directory=is_directory)
    before = (tmp_path / "project/input").lstat()
    sources = sorted(tmp_path.glob(form)) if "*" in form else [f"{tmp_path}/{form}"]

    outcomes = cp(*sources, tmp_path / "project")

    assert (errors(outcomes), hidden(tmp_path)) == ({}, [])
    assert os.path.samestat((tmp_path / "project/input").lstat(), before)
    assert (file.read_text(), (tmp_path / "project/result").read_text()) == (INPUT, "result")
    noted = [each.destination for each in outcomes if LINKED in each.notes]
    assert noted == [bytes(tmp_path / "project/input")]


def by_list(link, project):
    assert errors(cp_list(link, link.with_name("result"), project)) == {}


def by_name(link, project):
    assert errors(cp_list(link, project / link.name)) == {}


def by_bundle(link, project):
    (bundle := link.with_name("all.bundle")).write_text(f"{link}\n")
    assert errors(cp_list(bundle, project)) == {}


def by_cf(link, project):
    for destination in (project, project / link.name):
        assert actions.copy(BaseClient(NO_DAEMON), bytes(link), bytes(destination)) == 0


def by_api(link, project):
    with swarmcache.Client(NO_DAEMON) as client:
        assert client.cp(link, project) == str(project / link.name)
        client.cp(f"{link.parent}/.", project)


def by_fsspec_copy(link, project):
    files = fsspec.filesystem("swarmcache", socket_path=NO_DAEMON)
    for copy in (files.put_file, files.cp_file, files.get_file):
        with pytest.raises(shutil.SameFileError):  # as for file://
            copy(str(link), str(project / link.name))


def by_fsspec_move(link, project):
    fsspec.filesystem("swarmcache", socket_path=NO_DAEMON).mv(str(link), str(project / link.name))
    assert not link.is_symlink()


@pytest.mark.parametrize("layout", ["absolute", "chain outside", "destination is a link"])
@pytest.mark.parametrize(
    "copy", [by_list, by_name, by_bundle, by_cf, by_api, by_fsspec_copy, by_fsspec_move]
)
def test_each_other_form_leaves_a_linked_input_alone(tmp_path, layout, copy):
    file = build(tmp_path, LAYOUTS[layout])
    before = file.lstat()

    copy(tmp_path / "work/input", tmp_path / "project")

    assert file.read_text() == INPUT
    assert os.path.samestat(file.lstat(), before)


@pytest.mark.parametrize(
    "links",
    [
        {"work/input": "{top}/project/input/data", "project/input": "../store"},
        {"work/input": "{top}/project/input/data"},
        {"work/input": "input"},
    ],
)
def test_a_link_whose_copy_would_lead_through_itself_replaces_nothing(tmp_path, links):
    file = build(tmp_path, links, is_directory=True)

    assert errors(cp(f"{tmp_path}/work/.", tmp_path / "project")) == {}
    assert file.read_text() == INPUT


@pytest.mark.parametrize("view", ["", "/swarmcache-view-0"])
@pytest.mark.parametrize("is_directory", [False, True])
def test_a_link_to_a_cached_copy_does_not_replace_the_original(tmp_path, view, is_directory):
    (tmp_path / "cache" / OWN_DIRECTORY).mkdir(parents=True)
    (user := tmp_path / "cache/user").mkdir()
    user.chmod(0o1700)
    copy = f"{user}{view}{tmp_path}/project"
    file = build(tmp_path, {"work/input": f"{copy}/input"}, is_directory=is_directory)
    shutil.copytree(tmp_path / "project", copy)

    assert errors(cp(f"{tmp_path}/work/.", tmp_path / "project")) == {}

    shutil.rmtree(user)
    assert file.read_text() == INPUT


@pytest.mark.parametrize("is_directory", [False, True])
def test_a_link_to_the_input_of_an_ended_job_does_not_replace_the_original(tmp_path, is_directory):
    removed = f"{tmp_path}/swarmcache-1000-0.paths/IN-1234abcd/input"
    file = build(tmp_path, {"work/input": removed}, is_directory=is_directory)

    assert errors(cp(f"{tmp_path}/work/.", tmp_path / "project")) == {}

    assert (file.read_text(), (tmp_path / "project/result").read_text()) == (INPUT, "result")


def test_a_link_to_another_file_of_a_running_job_is_copied_as_that_file(tmp_path):
    other = tmp_path / "swarmcache-1000-0.paths/other"
    other.parent.mkdir()
    other.write_text("other")
    file = build(tmp_path, {"work/input": str(other)})

    assert errors(cp(f"{tmp_path}/work/.", tmp_path / "project")) == {}

    assert not file.is_symlink()
    assert file.read_text() == "other"


def test_any_other_dangling_link_is_copied_like_a_file(tmp_path):
    file = build(tmp_path, {"work/input": f"{tmp_path}/gone/input"})

    assert errors(cp(f"{tmp_path}/work/.", tmp_path / "project")) == {}

    assert os.readlink(file) == f"{tmp_path}/gone/input"


def test_a_hard_link_to_the_destination_withholds_nothing(tmp_path):
    file = build(tmp_path, {})
    os.link(file, tmp_path / "work/input")

    assert errors(cp(f"{tmp_path}/work/.", tmp_path / "project")) == {}
    assert (file.read_text(), (tmp_path / "project/result").read_text()) == (INPUT, "result")


@pytest.mark.parametrize("copy", [cp, cp_list])
def test_a_destination_that_is_a_link_to_its_source_is_no_copy(tmp_path, copy):
    build(tmp_path, {"project/result": "../work/result", "work/other": "../project/input"})

    outcomes = copy(tmp_path / "work/result", tmp_path / "work/other", tmp_path / "project")

    assert errors(outcomes)["result"] == "source and destination are the same file"


def build_at_random(top, seed):
    """Files and links in ``project``, and one link in ``work`` to any of them or to a hop."""
    chance = random.Random(seed)
    for name in ("work", "project", "other"):
        (top / name).mkdir(parents=True)
    (top / "alias").symlink_to("project")

    def link(name, to):
        to = to.replace("project", chance.choice(["project", "alias"]))
        (top / name).symlink_to(chance.choice([f"{top}/", "../"]) + to)

    made = []
    for name in chance.sample(["project/a", "project/b", "other/a", "other/b"], 4):
        if made and chance.random() < 0.6:
            link(name, chance.choice(made))
        else:
            (top / name).write_text(name)
        made.append(name)
    link("work/a", chance.choice(made))


@pytest.mark.parametrize("seed", range(30))
def test_what_is_readable_after_the_system_cp_is_the_same_after_ours(tmp_path, seed):
    def readable(top):
        paths = (path for path in top.glob("*/[ab]") if path.exists())
        return {path.relative_to(top): path.read_text() for path in paths}

    ours, theirs = tmp_path / "ours", tmp_path / "theirs"
    for top in (ours, theirs):
        build_at_random(top, seed)
    expected = readable(ours)

    subprocess.run(["cp", "-r", "work/.", "project"], cwd=theirs, check=False, capture_output=True)
    assert errors(cp(f"{ours}/work/.", ours / "project")) == {}

    assert readable(ours).keys() == expected.keys()
    assert readable(theirs).items() <= readable(ours).items()


@pytest.mark.parametrize("copy", [cp, cp_list])
def test_a_link_that_is_left_alone_does_not_take_the_place_of_a_result(tmp_path, copy):
    build(tmp_path, {"work/best": "../project/best", "project/best": "result"})
    (tmp_path / "project/result").write_text("earlier")

    outcomes = copy(tmp_path / "work/best", tmp_path / "work/result", tmp_path / "project")

    assert (errors(outcomes), (tmp_path / "project/best").read_text()) == ({}, "result")


def test_a_link_to_another_name_of_the_destination_replaces_nothing(tmp_path):
    file = build(tmp_path, {"work/input": "{top}/second_name"})
    os.link(file, tmp_path / "second_name")  # as a bind mount would show it

    assert errors(cp(f"{tmp_path}/work/.", tmp_path / "project")) == {}
    assert not file.is_symlink()


def test_a_relative_link_is_followed_from_its_source_too(tmp_path):
    file = build(tmp_path, {})
    (deeper := tmp_path / "work/deeper").mkdir()
    (deeper / "input").symlink_to("../../project/input")

    assert errors(cp(f"{deeper}/.", tmp_path / "project")) == {}
    assert file.read_text() == INPUT


def test_a_link_replaces_a_file_that_it_does_not_lead_to(tmp_path):
    file = build(tmp_path, {"work/input": "result"})

    assert errors(cp(f"{tmp_path}/work/.", tmp_path / "project")) == {}
    assert os.readlink(file) == "result"


def test_a_relative_link_is_followed_from_its_destination_too(tmp_path):
    file = build(tmp_path, {})
    (deeper := tmp_path / "work/deeper").mkdir()
    (deeper / "input").symlink_to("../project/input")

    assert errors(cp(f"{deeper}/.", tmp_path / "project")) == {}
    assert file.read_text() == INPUT


def put(path, is_directory, text):
    """Make a file, or a directory with the file ``data``."""
    file = path / "data" if is_directory else path
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)


def text_at(path):
    return (path / "data" if path.is_dir() else path).read_text()


@pytest.mark.parametrize("is_directory", [False, True])
@pytest.mark.parametrize("text", ["2", "steps/2", "{out}/2"])
@pytest.mark.parametrize("pattern", ["*", "last"])
@pytest.mark.parametrize("update", [False, True])
def test_a_named_link_replaces_a_link(tmp_path, is_directory, text, pattern, update):
    out, run = tmp_path / "out", tmp_path / "run"
    put(run / "1", is_directory, "epoch 1")
    (run / "last").symlink_to("1")
    put(out / text.format(out=out), is_directory, "epoch 2")
    (out / "last").symlink_to(text.format(out=out))

    for _ in range(2):
        assert errors(cp(*out.glob(pattern), run, update=update)) == {}
    shutil.rmtree(out)

    assert (text_at(run / "1"), text_at(run / "last")) == ("epoch 1", "epoch 2")
    assert ((run / "last").is_symlink(), hidden(run)) == (pattern == "*", [])


@pytest.mark.parametrize("is_directory", [False, True])
@pytest.mark.parametrize("pattern", ["*", "last"])
def test_an_update_keeps_a_newer_link_from_a_named_one(tmp_path, is_directory, pattern):
    for number, top in enumerate([tmp_path / "out", tmp_path / "run"]):
        put(top / str(number), is_directory, "weights")
        (top / "last").symlink_to(str(number))
        for path in top.iterdir():
            os.utime(path, (0, number), follow_symlinks=False)

    assert errors(cp(*tmp_path.glob(f"out/{pattern}"), tmp_path / "run", update=True)) == {}
    assert os.readlink(tmp_path / "run/last") == "1"


def test_a_named_link_does_not_replace_a_link_that_it_leads_through(tmp_path):
    links = {"work/input": "{top}/project/input/data", "project/input": "../store"}
    file = build(tmp_path, links, is_directory=True)

    assert errors(cp(*tmp_path.glob("work/*"), tmp_path / "project")) == {}
    assert file.read_text() == INPUT


@pytest.mark.parametrize("text", ["gone", "input", "result/below"])
def test_a_named_link_that_dangles_withholds_nothing(tmp_path, text):
    file = build(tmp_path, {"work/input": text})

    assert set(errors(cp(*tmp_path.glob("work/*"), tmp_path / "project"))) == {"input"}
    assert (file.read_text(), (tmp_path / "project/result").read_text()) == (INPUT, "result")


def test_a_link_that_cannot_replace_a_directory_withholds_nothing(tmp_path):
    file = build(tmp_path, {"work/input": "result", "work/last": "result"}, is_directory=True)

    failed = errors(cp(f"{tmp_path}/work/.", tmp_path / "project"))

    assert failed == {"input": LINK_OVER_DIRECTORY}
    assert "rename the directory" in failed["input"]
    assert (file.read_text(), (tmp_path / "project/last").read_text()) == (INPUT, "result")


@pytest.mark.parametrize("name", ["input", "new"])
def test_a_named_link_is_followed_unless_its_destination_is_a_link(tmp_path, name):
    build(tmp_path, {f"work/{name}": "result"})

    assert errors(cp(*tmp_path.glob("work/*"), tmp_path / "project")) == {}

    copy = tmp_path / "project" / name
    assert (copy.is_symlink(), copy.read_text()) == (False, "result")
