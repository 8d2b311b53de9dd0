"""The parts of the test of staging jobs that need no daemon."""

import pytest

from tests.generated_jobs import interpreter, trees
from tests.generated_jobs.families import generate
from tests.generated_jobs.jobs import DAEMON_WITH_TWO_DISKS, Entry
from tests.generated_jobs.staging.generator import FORMS
from tests.generated_jobs.staging.originals import Originals

FILE, LINK = "nfs/file", "nfs/link"
TREE = (Entry(FILE, size=30), Entry(LINK, "link", target="file"))


@pytest.fixture
def roots(tmp_path):
    """Two equal trees."""
    roots = tmp_path / "plain", tmp_path / "cached"
    for root in roots:
        trees.build(TREE, root, None)
    return roots


def test_the_first_seeds_have_each_form_of_cp_and_each_kind_of_input():
    jobs = [generate(-number) for number in range(1, 141)]
    steps = [step for job in jobs for step in job.steps]

    assert {step.how for step in steps if step.action == "copy-back"} == set(FORMS)
    assert {"copy-out", "empty-scratch", "mirror"} <= {step.action for step in steps}
    assert {"env", "data-file", "mount-part"} <= {way.kind for job in jobs for way in job.ways}
    assert DAEMON_WITH_TWO_DISKS in {job.daemon for job in jobs}


def test_a_link_that_becomes_a_copy_of_its_target_is_lost(roots):
    _, cached = roots
    originals = Originals(*roots)

    (cached / LINK).unlink()
    (cached / LINK).write_bytes((cached / FILE).read_bytes())

    assert [loss.split()[0] for loss in originals.losses()] == [LINK]


@pytest.mark.parametrize(("is_edited", "lost"), [(False, 1), (True, 0)])
def test_only_an_edit_below_it_lets_a_link_become_a_directory(tmp_path, is_edited, lost):
    link = "nfs/project/data"
    plain, cached = tmp_path.resolve() / "plain", tmp_path.resolve() / "cached"
    for root in (plain, cached):
        trees.build(
            (Entry("nfs/set", "directory"), Entry(link, "link", target="../set")), root, None
        )
    originals = Originals(plain, cached)

    if is_edited:
        originals.note_edit_below(link)
    (cached / link).unlink()
    (cached / link).mkdir()

    assert len(originals.losses()) == lost


def test_what_the_plain_job_has_changed_is_never_lost(roots):
    plain, cached = roots
    originals = Originals(*roots)

    (plain / FILE).write_text("edited")
    assert originals.losses() == []

    (cached / FILE).write_text("delivered later")
    assert originals.losses() == []


def test_a_change_by_others_must_survive(roots):
    _, cached = roots
    originals = Originals(*roots)
    former = (cached / FILE).read_bytes()

    for root in roots:
        (root / FILE).write_text("newer")
    originals.note_change_by_others()
    assert originals.losses() == []

    (cached / FILE).write_bytes(former)
    assert [loss.split()[0] for loss in originals.losses()] == [FILE]


def test_a_mirror_adds_replaces_and_deletes_but_follows_no_link(roots, tmp_path):
    source, target = (root / "nfs" for root in roots)
    (source / "file").write_text("edited")
    (source / "directory").mkdir()
    (source / "directory/added").write_text("added")
    (target / "directory").symlink_to(source)
    (target / "surplus").symlink_to(source)
    expected = interpreter.walk(str(source))

    interpreter.mirror(str(source), str(target), str(tmp_path.resolve()))

    assert interpreter.walk(str(target)) == interpreter.walk(str(source)) == expected


def test_nothing_is_removed_outside_the_fence(roots):
    inside, outside = (root.resolve() for root in roots)
    (inside / "empty").mkdir()
    (inside / "away").symlink_to(outside)

    with pytest.raises(ValueError, match="leads out of"):
        interpreter.remove_all(f"{inside}/away/nfs", str(inside))
    with pytest.raises(ValueError, match="leads out of"):
        interpreter.mirror(f"{inside}/empty", f"{inside}/away", str(inside))

    assert (outside / FILE).exists()
