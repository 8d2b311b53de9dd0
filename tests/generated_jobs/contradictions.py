"""Plain outcomes of a release that cannot be kept, because another promise contradicts them.

Each function says whether it covers a difference from that release's result.
"""

from tests.generated_jobs import ways


def directory_of_all_or_nothing(release, job, row, difference):
    """Up to 0.6.0 it had rules of its own for a directory, which broke the copies of other jobs."""
    earlier = [way for step in job.steps[: difference.step + 1] for way in step.ways]
    return any(way.kind == "all-or-nothing" for way in earlier)


def links_seen_by_get(release, job, row, difference):
    """Up to 0.5.0, `get` showed the neighbours of a --data file. 0.6.0 promises that it does not.

    In a cache that ends with its job the older behaviour holds, since that makes a directory beside
    the file a real one.
    """
    if not any(way.kind in ("data-file", "no-wait") for way in job.ways):
        return False
    if job.daemon == "own":
        return release == "0.6.0" and any(way.kind in ways.COMMANDS for way in job.ways)
    return release < "0.6.0" and difference.place.way.kind != "data-file"


def mounted_packages(release, job, row, difference):
    """0.6.0 mounted each package whole, which 0.5.0 did not. Anchors now protect the open ones."""
    has_mounts = any(way.kind in ways.MOUNTS for way in job.ways)
    if not has_mounts or "/site-packages/" not in difference.name:
        return False
    if release == "0.6.0":
        return row == "A copy misses later changes"
    return difference.seen == "EBUSY"


def writable_copies(release, job, row, difference):
    """0.5.0 made the copies of a job's own daemon writable, even those of read-only files."""
    return release == "0.4.0" and row == "Modes"


CONTRADICTIONS = (directory_of_all_or_nothing, links_seen_by_get, mounted_packages, writable_copies)


def is_contradicted(release, job, row, difference):
    return any(covers(release, job, row, difference) for covers in CONTRADICTIONS)
