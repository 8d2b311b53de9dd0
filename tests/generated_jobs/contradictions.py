"""Plain outcomes of a release that cannot be kept, because another promise contradicts them."""

from collections.abc import Callable
from dataclasses import dataclass

from tests.generated_jobs import ways
from tests.generated_jobs.jobs import DAEMONS_OF_RUN, is_within, parent_of

# Rows of the manual's table.
LINKS = "Some links differ"
NEIGHBOURS = "Neighbours are links"
RESET_EDITS = "A later request resets an edit"
SURROUNDINGS = "Uncached surroundings are missing"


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


def data_file_in_a_lasting_cache(job, step, difference):
    """Its neighbours were among the copies of `get`. 0.6.0 promises to hide them from other jobs.

    So `get` no longer shows them, and does not remove one whose original is gone.
    """
    if job.daemon == "own" or not _is_neighbour(difference.name, step):
        return False
    if difference.place.way.kind == "data-file":
        return (difference.seen, difference.plain) == ("dangling", "missing")
    return True


def data_file_in_the_jobs_own_cache(job, step, difference):
    """`get` shows its neighbours again, since that makes a directory beside the file a real one."""
    return job.daemon == "own" and _is_neighbour(difference.name, step)


def private_copy(job, step, difference):
    """0.6.0 gives a job with --share its own copy of a small input, apart from all others."""
    inputs = [way for way in step.ways if way.kind in ways.SAVED]
    is_inside = any(is_within(difference.name, way.names[0]) for way in inputs)
    return job.daemon == "shared" and (is_inside or difference.place.way in inputs)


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
    Excuse(("0.6.0",), (NEIGHBOURS,), data_file_in_the_jobs_own_cache),
    Excuse(("0.4.0", "0.5.0"), (LINKS, SURROUNDINGS, "Writes stay in the copy"), private_copy),
    Excuse(("0.6.0",), ("A copy misses later changes",), mount_of_a_package),
    Excuse(("0.4.0", "0.5.0"), ("Mounted files are read-only",), anchor_in_a_package),
    Excuse(("0.4.0",), ("Modes",), daemon_with_writable_copies),
)


def is_contradicted(release, job, row, difference):
    excuses = [each for each in EXCUSES if release in each.releases and row in each.rows]
    steps = job.steps[: difference.step]
    return any(excuse.is_cause(job, step, difference) for excuse in excuses for step in steps)


def _names(step, *kinds):
    """What a step requests in one of these ways."""
    return [name for way in step.ways if way.kind in kinds for name in ways.requested_names(way)]


def _is_neighbour(name, step):
    return _is_below_any(name, map(parent_of, _names(step, "data-file", "no-wait")))


def _is_below_any(name, directories):
    return any(is_within(parent_of(name), directory) for directory in directories)
