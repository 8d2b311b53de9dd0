"""Plain outcomes of a release that cannot be kept, because another promise contradicts them."""

import os
from collections.abc import Callable
from dataclasses import dataclass

from tests.generated_jobs import ways
from tests.generated_jobs.jobs import DAEMONS_OF_RUN, is_within, parent_of

# Rows of the manual's table.
LINKS = "Some links differ"
NEIGHBOURS = "Neighbours are links"
RESET_EDITS = "A later request resets an edit"
SURROUNDINGS = "Uncached surroundings are missing"
MISSED_CHANGES = "A copy misses later changes"
UNSEEN_WRITES = ("Writes stay in the copy", MISSED_CHANGES)
READ_ONLY = "Shared copies are read-only"
HARD_LINKS = "Hard links come apart"


@dataclass(frozen=True)
class Excuse:
    """Allows a difference of these ``rows`` of the manual's table, where ``releases`` had none.

    It needs an earlier step that causes the difference: ``is_cause(job, step, difference)``.
    """

    releases: tuple[str, ...]
    rows: tuple[str, ...]
    is_cause: Callable


def directory_of_all_or_nothing(job, step, difference):
    """It had rules of its own for a directory, which broke the copies of other jobs."""
    return _is_below_any(difference.name, _names(step, "all-or-nothing"))


def link_of_all_or_nothing(job, step, difference):
    """By those rules the client made the directory's links, which the job could thus replace."""
    is_link = any((each.name, each.kind) == (difference.name, "link") for each in job.tree)
    return is_link and directory_of_all_or_nothing(job, step, difference)


def link_target_of_all_or_nothing(job, step, difference):
    """By those rules a link's target outside the directory got a copy at its own path."""
    targets = [it for name in _names(step, "all-or-nothing") for it in _link_targets(job, name)]
    return any(is_within(difference.name, target) for target in targets)


def edit_before_all_or_nothing(job, step, difference):
    """By those rules it kept a job's edit, which any other request for a directory resets."""
    later = job.steps[job.steps.index(step) : difference.step]
    is_requested = any(directory_of_all_or_nothing(job, each, difference) for each in later)
    return is_requested and step.changes(difference.name)


def edit_that_hides_itself(job, step, difference):
    """It kept size and mtime, so a later request took it for the original's content."""
    is_hidden = {"same-size", "same-mtime"} <= set(step.how)
    return is_hidden and step.changes(difference.name)


def link_out_of_a_subdirectory(job, step, difference):
    """0.4.0 left it a link after a larger request. The subdirectory's copy must be complete."""
    targets = _link_targets(job, difference.name)
    directories = [it for it in _names(step, "get-directory") if is_within(difference.name, it)]
    leaves = any(not is_within(target, it) for target in targets for it in directories)
    return leaves and (difference.aspect, difference.seen) == ("link", False)


def data_file_in_a_lasting_cache(job, step, difference):
    """Its neighbours were among the copies of `get`. 0.6.0 promises to hide them from other jobs.

    So `get` no longer shows them, and does not remove one whose original is gone.
    """
    if job.daemon == "own" or not _is_neighbour(difference.name, step):
        return False
    if difference.place.way.kind == "data-file":
        return (difference.seen, difference.plain) == ("dangling", "missing")
    return True


def request_beside_a_view(job, step, difference):
    """For the same promise, another request no longer puts its copies among those neighbours."""
    if not _has_view(job, difference.place.way):
        return False

    others = [way for way in step.ways if way != difference.place.way]
    names = [name for way in others for name in ways.requested_names(way)]
    return any(is_within(difference.name, it) or is_within(it, difference.name) for it in names)


def write_across_a_view(job, step, difference):
    """Nor do those neighbours and the copies of `get` show each other's writes."""
    reader = difference.place.way
    writers = [way for way in job.ways if way.place == step.place and way != reader]
    if not writers or not any(map(step.changes, _names_of_file(job, difference.name))):
        return False
    return any(_has_view(job, way) for way in (reader, *writers))


def link_to_an_outdated_copy(job, step, difference):
    """The job could move root's link only once its target had changed and `get` had replaced it.

    Since 0.7.0 it replaces the outdated target instead, and the link stays as at the source.
    """
    targets = _link_targets(job, difference.name)
    return difference.seen == "EPERM" and step.action.startswith("source-") and step.name in targets


def data_file_in_the_jobs_own_cache(job, step, difference):
    """`get` shows its neighbours again, since that makes a directory beside the file a real one."""
    return job.daemon == "own" and _is_neighbour(difference.name, step)


def private_copy(job, step, difference):
    """0.6.0 gives a job with --share its own copy of a small input, apart from all others."""
    inputs = [way for way in step.ways if way.kind in ways.SAVED]
    is_inside = any(is_within(difference.name, way.names[0]) for way in inputs)
    return job.daemon == "shared" and (is_inside or difference.place.way in inputs)


def request_of_a_sharing_job(job, step, difference):
    """0.4.0 gave each job with --share its own cache. 0.5.0 promises one copy for each node."""
    is_requested = _is_below_any(difference.name, _names(step, *ways.KINDS))
    return job.daemon == "shared" and step.action == "other-job" and is_requested


def mount_of_a_package(job, step, difference):
    """0.6.0 mounted each package whole, so that it took no new files, as it had with 0.5.0."""
    is_mounted = _is_below_any(difference.name, _names(step, *ways.MOUNTS))
    return is_mounted and "/site-packages/" in difference.name


def anchor_in_a_package(job, step, difference):
    """Anchors protect a package from installers, which mounting it whole did with 0.6.0."""
    return difference.seen == "EBUSY" and mount_of_a_package(job, step, difference)


def daemon_with_writable_copies(job, step, difference):
    """0.5.0 made the copies of a job's own daemon writable, even those of read-only files."""
    is_made_writable = int(difference.seen, 8) == int(difference.plain, 8) | 0o200
    return step.action == "start" and job.daemon in DAEMONS_OF_RUN and is_made_writable


EXCUSES = (
    Excuse(
        ("0.4.0", "0.5.0", "0.6.0"), (LINKS, NEIGHBOURS, RESET_EDITS), directory_of_all_or_nothing
    ),
    Excuse(("0.4.0", "0.5.0"), (SURROUNDINGS,), data_file_in_a_lasting_cache),
    Excuse(("0.4.0", "0.5.0"), (NEIGHBOURS, SURROUNDINGS, MISSED_CHANGES), request_beside_a_view),
    Excuse(("0.4.0", "0.5.0"), (*UNSEEN_WRITES, "Modes"), write_across_a_view),
    Excuse(("0.4.0", "0.5.0", "0.6.0"), UNSEEN_WRITES, edit_before_all_or_nothing),
    Excuse(("0.4.0", "0.5.0", "0.6.0"), (READ_ONLY,), link_to_an_outdated_copy),
    Excuse(("0.4.0", "0.5.0", "0.6.0"), (READ_ONLY,), link_of_all_or_nothing),
    Excuse(("0.4.0", "0.5.0", "0.6.0"), (SURROUNDINGS,), link_target_of_all_or_nothing),
    Excuse(("0.4.0", "0.5.0", "0.6.0"), (HARD_LINKS,), directory_of_all_or_nothing),
    Excuse(("0.4.0", "0.5.0", "0.6.0"), (RESET_EDITS, *UNSEEN_WRITES), edit_that_hides_itself),
    Excuse(("0.4.0",), (LINKS,), link_out_of_a_subdirectory),
    Excuse(("0.6.0",), (NEIGHBOURS,), data_file_in_the_jobs_own_cache),
    Excuse(("0.4.0", "0.5.0"), (LINKS, SURROUNDINGS, "Writes stay in the copy"), private_copy),
    Excuse(("0.6.0",), UNSEEN_WRITES, mount_of_a_package),
    Excuse(("0.4.0", "0.5.0"), ("Mounted files are read-only",), anchor_in_a_package),
    Excuse(("0.4.0",), (RESET_EDITS,), request_of_a_sharing_job),
    Excuse(("0.4.0",), ("Modes",), daemon_with_writable_copies),
)


def is_contradicted(release, job, row, difference):
    excuses = [each for each in EXCUSES if release in each.releases and row in each.rows]
    steps = job.steps[: difference.step]
    return any(excuse.is_cause(job, step, difference) for excuse in excuses for step in steps)


def is_raced_link(job, name):
    """Whether a link leaves one input of a step, but stays within another input of that step.

    Their copies share its path and are made at the same time, so it may become a link or a file.
    """
    if not any((each.name, each.kind) == (name, "link") for each in job.tree):
        return False

    (target,) = _link_targets(job, name)
    for step in job.steps:
        inputs = _names(step, *ways.KINDS)
        contains_target = [is_within(target, each) for each in inputs if is_within(name, each)]
        if any(contains_target) and not all(contains_target):
            return True
    return False


def _names(step, *kinds):
    """What a step requests in one of these ways."""
    return [name for way in step.ways if way.kind in kinds for name in ways.requested_names(way)]


def _link_targets(job, name):
    """Where the tree's links at or below a name lead."""
    links = [each for each in job.tree if each.kind == "link" and is_within(each.name, name)]
    paths = (os.path.join(parent_of(link.name), link.target) for link in links)
    return [os.path.normpath(path).lstrip("/") for path in paths]


def _names_of_file(job, name):
    """A name, its target if it is a link, and their hard links."""
    names = [name, *_link_targets(job, name)]
    return names + [it.name for it in job.tree if it.kind == "hard-link" and it.target in names]


def _has_view(job, way):
    return job.daemon != "own" and way.kind == "data-file"


def _is_neighbour(name, step):
    return _is_below_any(name, map(parent_of, _names(step, "data-file", "no-wait")))


def _is_below_any(name, directories):
    return any(is_within(parent_of(name), directory) for directory in directories)
