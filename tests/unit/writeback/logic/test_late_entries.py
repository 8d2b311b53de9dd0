"""What one pass of ``cp -r`` publishes beside a running job."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmcache.writeback.logic.late_entries import (
    Change,
    File,
    ListedDirectory,
    Verdict,
    await_growing,
    decide,
    is_calm,
    may_copy,
    parents,
)

NONE, LOGGED, GROWN, REWRITTEN, REMOVED = Change
CHECKPOINT = ListedDirectory(is_checkpoint=True, suggests_checkpoint=True)
SUGGESTIVE = ListedDirectory(suggests_checkpoint=True)
GONE = ListedDirectory(is_removed=True)


def data(change=NONE, at=5, **facts):
    return File(at, change, **facts)


def model(change=NONE, **facts):
    return data(change, suggests_checkpoint=True, **facts)


def marker(change=NONE, **facts):
    return data(change, may_be_marker=True, **facts)


LOST = data(REMOVED, is_missed=True)
REPLACED = model(REWRITTEN, is_missed=True)
HALF_SAVED = model(GROWN, is_missed=True)


def judge(tree, late=""):
    """The verdict's sets that are not empty, as text. Unlisted directories exist at both ends."""
    entries = {f"/r/{name}".encode(): entry for name, entry in tree.items()}
    files = {path: each for path, each in entries.items() if isinstance(each, File)}
    directories = {
        above: ListedDirectory(is_new=False) for path in entries for above in parents(path)
    }
    directories |= {path: each for path, each in entries.items() if path not in files}

    verdict = decide(files, directories, {f"/r/{name}".encode() for name in late.split()})
    return {
        kind: " ".join(sorted(path.decode().removeprefix("/r/") for path in paths))
        for kind, paths in verdict._replace(data={}, incomplete=())._asdict().items()
        if paths
    }


@pytest.mark.parametrize(
    ("file", "at_first", "on_retry"),
    [
        (marker(), True, True),
        (model(LOGGED), True, True),
        (marker(LOGGED), False, True),
        (data(GROWN), True, True),
        (data(GROWN, is_from_start=False), False, False),
        (model(GROWN), False, False),
        (data(REWRITTEN), False, True),
        (model(REWRITTEN), False, False),
        (marker(REWRITTEN), False, False),
        (data(REMOVED), False, False),
    ],
)
def test_no_later_version_stands_in_for_a_marker_or_checkpoint(file, at_first, on_retry):
    assert (may_copy(file, is_retry=False), may_copy(file, is_retry=True)) == (at_first, on_retry)


@pytest.mark.parametrize(
    ("directory", "expected"),
    [
        (ListedDirectory(), {"saves": "d"}),
        (SUGGESTIVE, {"saves": "d"}),
        (SUGGESTIVE._replace(has_checkpoints=True), {}),
        (CHECKPOINT, {"unfinished": "d", "saves": "d"}),
        (CHECKPOINT._replace(is_new=False), {}),
    ],
)
def test_a_late_entry_holds_back_only_a_new_checkpoint_around_it(directory, expected):
    assert judge({"c": CHECKPOINT, "d": directory, "d/a": model()}, late="d/b e") == expected


def test_a_file_that_is_replaced_after_its_copy_holds_back_nothing():
    tree = {"d": CHECKPOINT, "d/a": model(REWRITTEN, is_fresh=True), "latest": marker(REWRITTEN)}

    assert judge(tree) == {"saves": "d"}


@pytest.mark.parametrize("file", [LOST, REPLACED])
def test_a_checkpoint_that_lacks_a_file_is_unfinished(file):
    verdict = judge({"d": CHECKPOINT._replace(is_new=False), "d/rank/a": file})

    assert "d" in verdict["unfinished"].split() and verdict["saves"] == "d"


@pytest.mark.parametrize(
    ("directory", "is_from_start", "unfinished", "saves"),
    [
        (ListedDirectory(), True, "d d/b", "d/b"),
        (ListedDirectory(), False, "d/b", "d/b"),
        (SUGGESTIVE, False, "d d/b", "d d/b"),
        (ListedDirectory(is_new=False), True, "d/b", "d/b"),
        (ListedDirectory(has_checkpoints=True), True, "d/b", "d/b"),
    ],
)
def test_a_half_saved_file_holds_back_what_may_be_its_checkpoint(
    directory, is_from_start, unfinished, saves
):
    file = HALF_SAVED._replace(is_from_start=is_from_start)
    tree = {"d": directory, "d/a": model(), "d/b": file, "notes": marker(at=9)}

    assert judge(tree) == {"unfinished": unfinished, "saves": saves}


@pytest.mark.parametrize(
    ("tree", "expected"),
    [
        ({"d": GONE}, {"removed": "d"}),
        ({"d": GONE, "d/a": data(REMOVED)}, {}),
        ({"d": GONE, "d/a": data(REMOVED, is_fresh=True)}, {"removed": "d"}),
        ({"d": GONE._replace(is_named=True), "d/a": data(REMOVED, is_fresh=True)}, {}),
        ({"d": CHECKPOINT._replace(is_removed=True), "d/a": LOST}, {"removed": "d d/a"}),
    ],
)
def test_a_removed_directory_arrives_only_if_it_was_finished_and_read(tree, expected):
    assert judge({"newer": model(at=9), "latest": marker(at=9), **tree}) == expected


@pytest.mark.parametrize(
    ("old", "waiting"),
    [
        (LOST, "dangling unknown"),
        (GONE, "dangling unknown"),
        (marker(REMOVED, is_missed=True), None),
    ],
)
def test_a_marker_that_may_point_to_removed_data_waits(old, waiting):
    tree = {
        "old": old,
        "new": CHECKPOINT,
        "new/state": marker(REWRITTEN),
        "plot.png": data(REWRITTEN),
        "valid": marker(REWRITTEN, points_to=b"/r/new"),
        "dangling": marker(REWRITTEN, points_to=b"/r/old"),
        "unknown": marker(REWRITTEN),
    }

    assert judge(tree).get("waiting") == waiting


def test_the_markers_of_unfinished_data_wait():
    tree = {
        "top": ListedDirectory(),
        "top/a": REPLACED,
        "top/b": REPLACED._replace(mtime_ns=8),
        "top/done": marker(),
        "older": marker(at=4),
        "pointer": marker(at=4, points_to=b"/r/top/a"),
        "log": marker(LOGGED),
        "step": CHECKPOINT,
        "step/config": marker(),
        "new": ListedDirectory(),
        "new/data": data(),
        "new/config": marker(),
        "meta": ListedDirectory(),
        "meta/newest": marker(),
        "existing/data": data(),
        "existing/done": marker(),
    }

    assert judge(tree)["waiting"] == "existing/done meta/newest pointer top/done"


def test_no_part_of_a_save_replaces_a_part_of_an_earlier_one():
    tree = {
        "0/model": HALF_SAVED,
        "0/config": marker(replaces=True),
        "0/log": marker(LOGGED, replaces=True),
        "0/plot.png": data(replaces=True),
        "1/model": model(replaces=True),
        "1/other": model(),
        "1/notes": marker(replaces=True),
        "1/status": marker(REWRITTEN, at=9, is_missed=True),
        "2/a.h5": data(GROWN, at=9, is_missed=True, replaces=True),
        "2/b.h5": data(replaces=True),
    }

    verdict = judge(tree)
    assert (verdict["waiting"], verdict["saves"]) == ("0/config 1/model 2/b.h5", "0/model")


@pytest.mark.parametrize(
    ("newest", "unfinished"),
    [
        (model(REWRITTEN), None),
        (model(REWRITTEN, is_fresh=True), "a b c"),
        (model(), "b c"),
        (model(LOGGED), None),
        (model(may_be_marker=True), None),
        (data(), None),
    ],
)
def test_files_that_may_be_of_two_saves_are_copied_again(newest, unfinished):
    older = model(REWRITTEN, at=1)

    verdict = judge({"plot.png": data(), "b": older, "c": older, "a": newest})

    assert verdict.get("unfinished") == verdict.get("saves") == unfinished


@pytest.mark.parametrize(
    ("name", "is_fresh", "expected"),
    [("tmp", True, "a"), ("tmp", False, None), ("d/tmp", True, None)],
)
def test_a_file_whose_replacement_was_being_written_is_copied_again(name, is_fresh, expected):
    tree = {"a": model(REWRITTEN, at=1), name: model(REMOVED, is_fresh=is_fresh)}

    assert judge(tree).get("unfinished") == expected


def test_each_of_several_saves_is_judged():
    tree = {}
    for name in "ab":
        tree |= {f"{name}1": SUGGESTIVE, f"{name}1/x": data(REWRITTEN)}
        tree |= {f"{name}2": CHECKPOINT, f"{name}2/x": LOST}
        tree |= {
            f"{name}{number}/{each}": data(REWRITTEN, at=1) for number in "34" for each in "xy"
        }
        tree |= {f"{name}3/z": data(), f"{name}4/z": data(REMOVED, is_fresh=True)}
        tree |= {f"{name}5/x": data(REWRITTEN, at=1), f"{name}5/z": data(REMOVED, is_fresh=True)}

    verdict = judge(tree)

    saves = ["1", "2", "3/x", "3/y", "4/x", "4/y", "5/x"]
    assert verdict["saves"].split() == [name + save for name in "ab" for save in saves]
    assert verdict["removed"] == "a2/x b2/x"


@pytest.mark.parametrize("decisive", "ab")
def test_any_one_missing_file_makes_its_markers_wait(decisive):
    tree = {"done": marker(), "moved": marker(REWRITTEN, at=1)}
    for name in "ab":
        tree[f"{name}/lost"] = LOST._replace(may_be_marker=name != decisive)
        tree[f"{name}/data"] = data(REWRITTEN, at=5 if name == decisive else 9, is_missed=True)

    assert judge(tree)["waiting"] == "done moved"


def test_an_unfinished_checkpoint_stands_for_its_markers():
    assert "waiting" not in judge({"d": CHECKPOINT, "d/a": REPLACED, "d/done": marker()})


def test_markers_and_logs_are_no_data():
    data = {b"/a": File(1), b"/b": File(2)}
    others = {b"/latest": File(3, may_be_marker=True), b"/log": File(4, Change.LOGGED)}

    assert decide(others | data, {}, set()).data == data


def test_a_further_pass_waits_for_every_half_saved_file():
    verdict = judge({"model.pt": HALF_SAVED, "optimizer.pt": HALF_SAVED})

    assert verdict["saves"] == "model.pt optimizer.pt"


def test_a_directory_is_incomplete_if_an_entry_of_its_own_is_late_or_unfinished():
    assert decide({b"/a/x": REPLACED}, {}, {b"/b/c/x"}).incomplete == {b"/a", b"/b/c"}


def test_a_replaced_file_is_no_save_in_a_directory_with_a_neutral_name():
    assert judge({"d": ListedDirectory(), "d/status": marker(REWRITTEN)}) == {}


def test_a_newer_marker_declares_none_of_several_half_saved_files_complete():
    tree = {"model.pt": HALF_SAVED, "optimizer.pt": HALF_SAVED, "notes": marker(at=9)}

    assert "waiting" not in judge(tree)


SAVING_RUN = ListedDirectory(may_be_checkpoint=True, is_saving=True)


def test_each_new_run_that_may_be_a_checkpoint_is_awaited_while_it_saves():
    facts = ["is_new", "may_be_checkpoint", "is_saving"]
    others = {fact: SAVING_RUN._replace(**{fact: False}) for fact in facts}

    verdict = judge({**others, "a": SAVING_RUN, "b": SAVING_RUN})

    assert verdict == {"saves": "a b", "saving_runs": "a b"}


def test_growing_files_are_awaited_only_if_all_are_directly_in_such_runs():
    verdict = Verdict(unfinished={b"/u"}, waiting={b"/w"}, saves={b"/a"}, saving_runs={b"/a"})

    assert await_growing(verdict, set(), set()) is None
    assert await_growing(verdict, {b"/a/x", b"/a/b/x"}, set()) is None
    assert await_growing(verdict, {b"/a/x"}, {b"/a/x", b"/done"}) == verdict._replace(
        unfinished={b"/u", b"/a/x"}, waiting={b"/w", b"/done"}, saves={b"/a", b"/a/x"}
    )


FOLDERS = [b"/d", b"/d/a", b"/d/a/b"]
PATHS = st.sampled_from([folder + name for folder in FOLDERS for name in (b"/0.pt", b"/1.pt")])
FLAGS = {name: st.booleans() for name in ("may_be_marker", "suggests_checkpoint", "is_fresh")}
RARELY = st.sampled_from([False, False, False, True])
# Only a late or grown file makes a directory ``is_saving``.
DIRECTORIES = st.builds(
    ListedDirectory, st.booleans(), RARELY, *[st.booleans()] * 5, st.just(False)
)


@given(
    files=st.dictionaries(
        PATHS,
        st.builds(File, st.integers(0, 3), st.sampled_from(Change), is_missed=RARELY, **FLAGS),
        max_size=2,
    ),
    unchanged=st.dictionaries(PATHS, st.builds(data, at=st.integers(0, 3), **FLAGS)),
    directories=st.fixed_dictionaries(dict.fromkeys(FOLDERS, DIRECTORIES)),
    late=st.sets(st.sampled_from([folder + b"/late" for folder in FOLDERS]), max_size=1),
)
def test_a_calm_pass_publishes_all_whatever_else_is_unchanged(files, unchanged, directories, late):
    verdict = decide(unchanged | files, directories, late)

    assert not (is_calm(files.values(), directories, late) and (verdict.left_out or verdict.saves))


@pytest.mark.parametrize(
    ("file", "directory", "late", "expected"),
    [
        (data(LOGGED), ListedDirectory(is_new=False), {b"/d/late"}, True),
        (marker(REWRITTEN), ListedDirectory(), set(), True),
        (data(), ListedDirectory(), {b"/d/late"}, False),
        (data(), GONE, set(), False),
        (data(REWRITTEN), ListedDirectory(), set(), False),
        (data(GROWN), ListedDirectory(), set(), False),
        (marker(REWRITTEN, suggests_checkpoint=True), ListedDirectory(), set(), False),
        (marker(REWRITTEN, is_missed=True), ListedDirectory(), set(), False),
    ],
)
def test_which_passes_are_calm(file, directory, late, expected):
    for files in ([file], [file, data()], [data(), file]):
        assert is_calm(files, {b"/d": directory}, late) == expected
