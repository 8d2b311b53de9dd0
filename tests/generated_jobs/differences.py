"""The allowed differences: one function for each row of docs/reference/differences.md.

A function says whether its row explains a difference. It must not allow more than the row does.
"""

import os
from dataclasses import dataclass

from tests.generated_jobs import ways
from tests.generated_jobs.interpreter import rights
from tests.generated_jobs.jobs import PERMANENT_DAEMONS, SERVER, UNPACKED, is_within, parent_of
from tests.generated_jobs.worlds import Place

MIB = 1 << 20
MOUNTS_MAX = 3000
PRIVATE_COPY_MAX_BYTES = 64 * MIB
PRIVATE_COPY_MAX_ENTRIES = 2000
UNMAPPED_GID = 65534
ABSENT = ("missing", "dangling")


@dataclass(frozen=True)
class Difference:
    """One aspect of a step's outcome.

    The aspect of a change that has failed is ``error``, and that of one that is lost is ``saved``.
    """

    step: int
    action: str
    place: Place
    name: str
    aspect: str
    plain: object
    seen: object

    def __str__(self):
        subject = f"{self.action} of {self.name} through {self.place.way.place}"
        return f"step {self.step}, {subject}: {self.aspect} is {self.seen!r}, not {self.plain!r}"


def link_counts(difference, history):
    has_twins = bool(history.twins(history.route(difference.name, history.plain)[-1]))
    return difference.aspect == "links" and (_may_be_copy(difference, history) or has_twins)


def lost_groups(difference, history):
    """A user namespace shows only the primary group."""
    is_unmapped = (difference.aspect, difference.seen) == ("group", UNMAPPED_GID)
    return is_unmapped and _has_user_namespace(history)


def modes(difference, history):
    if (difference.aspect, difference.seen) == ("group", UNMAPPED_GID):
        return False
    if difference.aspect not in ("mode", "group") or not _may_be_copy(difference, history):
        return False
    if _is_on_the_way(difference, history):
        return True
    is_of_other_group = _is_of_other_group(difference.name, history)
    if difference.aspect == "group" and _was_made_on_the_way(difference.name, history):
        return True
    if difference.aspect == "group":
        return is_of_other_group and difference.seen == os.getegid()

    plain, seen = int(difference.plain, 8), int(difference.seen, 8)
    if is_of_other_group:
        plain = plain & 0o700 | (plain >> 3 & plain & 0o7) * 0o11
        if seen == plain:
            return True
    if difference.action == "cp" and not is_within(difference.name, UNPACKED):
        if any(change.in_copy for change in history.changes_of(difference.name)):
            private = plain & 0o700 | 0o200
            original = _mode_of_original(difference.name, history)
            return seen == original if original else seen in (private, plain & ~0o222)
        return seen == plain & 0o700 and _is_mounted_whole(difference.name, history)

    is_file = os.path.isfile(f"{history.plain}/{difference.name}")
    if is_file and _may_be_real_copy(difference, history):
        return seen in (plain | 0o200, plain & ~0o022 | 0o200, plain & ~0o222)
    return is_file and seen == plain & ~0o222 and not _is_writable(difference, history)


def mounted_files(difference, history):
    errors = ["EROFS", "EBUSY"]
    if history.job.daemon in (*PERMANENT_DAEMONS, "shared"):
        errors.append("EACCES")  # Shared files have no write permission, which Linux checks first.
    if difference.aspect != "error" or difference.seen not in errors:
        return False

    # The links of an environment are protected from installers.
    venvs = [entry.name for entry in history.job.tree if entry.kind == "venv"]
    if os.path.islink(f"{history.cached}/{difference.name}") and difference.seen == "EBUSY":
        return bool(history.mounts()) and any(is_within(difference.name, each) for each in venvs)
    return history.is_mounted(difference.name) and history.original(difference.name) not in ABSENT


def directories_mounted_whole(difference, history):
    return (
        difference.aspect == "error"
        and difference.seen == "EROFS"
        and _is_mounted_whole(difference.name, history)
    )


def read_only_copies(difference, history):
    if difference.place.way.place in history.mounted_originals:
        return (difference.aspect, difference.seen) == ("error", "EROFS")
    if difference.aspect != "error" or not _is_in_cache(difference.place, history):
        return False
    if not _is_from_server(difference.name, history):
        return False

    return difference.seen == "EACCES" and not _is_writable(difference, history)


def surroundings(difference, history):
    place, name = difference.place, difference.name
    if difference.aspect != "content" or difference.seen not in ABSENT:
        return False
    if not _is_in_cache(place, history) or is_within(name, place.name):
        return False

    if place.way.kind == "data-file" and is_within(name, place.directory):
        # The neighbours are those that the file had when the job started.
        return any(change.step > place.since for change in history.changes_of(name))
    return not _is_other_copy(name, place, history)


def neighbours(difference, history):
    place, name = difference.place, difference.name
    if not _is_in_cache(place, history) or is_within(name, place.name):
        return False

    if difference.aspect == "link" and not difference.seen:
        return False
    is_input = any(is_within(name, each) for each in _input_directories(history))
    is_real = is_input and place.way.kind == "data-file"
    return difference.aspect in ("link", "resolved") and not is_real


def links(difference, history):
    place, name = difference.place, difference.name
    if not _may_be_copy(difference, history):
        return False
    if _has_lost_its_target(difference, history):
        return True
    if os.path.basename(name) == ".swarmcache-env":
        return any(request.way.kind in ways.ENVIRONMENTS for request in history.requests)

    *passed, real = history.route(name, history.plain)
    is_copy_of_target = _is_copy_of_target(passed, real, history)
    if difference.aspect == "error":
        return difference.seen == "EISDIR" and is_copy_of_target

    twins = history.twins(real)
    is_single = _is_stored_by_itself(real, history)
    if difference.aspect == "content":
        edits = [each for twin in twins for each in history.changes_of(twin) if each.in_copy]
        if is_single and any(_shows(difference, edit) for edit in edits):
            return True

        # A link that the job has renamed in the copy is its own file, and is no longer renewed.
        moved = {each.name for each in history.changes if each.action == "move" and each.in_copy}
        is_renamed = not moved.isdisjoint([*passed, real])
        was_link = bool(passed or twins)
        earlier = [change.before for each in (name, *twins) for change in history.changes_of(each)]
        return is_renamed and was_link and difference.seen in earlier

    return difference.aspect in ("link", "resolved") and (
        place.way.kind in ways.ENVIRONMENTS
        or is_copy_of_target
        or (is_single and bool(passed or twins))
    )


def outdated_siblings(difference, history):
    """A job may miss only what lies beside its own copies."""
    place, name = difference.place, difference.name
    if difference.aspect != "content" or difference.seen not in ABSENT:
        return False
    if not _is_in_cache(place, history) or is_within(name, place.name):
        return False

    # A file gets a new ctime when another of its names is replaced or removed.
    names = [name, *history.twins(history.route(name, history.plain)[-1])]
    changes = [change for each in names for change in history.changes_of(each)]
    return any(not change.in_copy and _is_checked_after(change, history) for change in changes)


def _has_lost_its_target(difference, history):
    """Whether a link leads to its own original, since a request has removed its target."""
    if (difference.seen, difference.plain) != ("dangling", "missing"):
        return False
    changes = history.changes_of(difference.name)
    changes += [change for link in changes for change in history.changes_of(link.led_to)]
    return any(not change.in_copy and _is_checked_after(change, history) for change in changes)


def later_changes(difference, history):
    if difference.action == "copy-back":  # It passes on the rights of a former original.
        since = _current_since(difference, history)
        changes = history.changes_of(difference.name)
        return any(it.action == "replace" and not it.place and it.step > since for it in changes)
    if difference.aspect not in ("content", "link") or not _may_be_copy(difference, history):
        return False

    if _keeps_edited_file(difference, history):
        return True

    since = _current_since(difference, history)
    changes = [
        change
        for change in history.changes_of(difference.name)
        if not change.in_copy and change.step > since and not _is_own(change, difference)
    ]
    if difference.aspect == "link":
        return difference.seen and any(each.led_to != each.name for each in changes)
    # The edit of a copy hides from the model what the original had.
    if any(each.in_copy for each in history.changes_of(difference.name)) and changes:
        changes = history.changes_of(difference.name)
    return _is_former(difference, changes, history)


def writes_into_copies(difference, history):
    changes = [
        change
        for change in history.changes_of(difference.name)
        if change.in_copy and not _is_own(change, difference)
    ]
    if difference.aspect != "content":
        return False

    # No request has renewed what lies beside a place, so a write may outlast its original there.
    is_beside = not is_within(difference.name, difference.place.name)
    has_stayed = is_beside and any(_shows(difference, change) for change in changes)
    return has_stayed or _is_unchanged(difference, changes, history)


def reset_edits(difference, history):
    if difference.aspect not in ("content", "mode", "group"):
        return False

    changes = history.changes_of(difference.name)
    if difference.aspect == "mode" and is_within(difference.name, UNPACKED):
        return any(each.action == "replace" and each.step < history.started for each in changes)

    is_outdated = any(not each.in_copy and _is_checked_after(each, history) for each in changes)
    edits = [
        change
        for change in changes
        if change.in_copy
        and history.original(change.name) != "missing"
        and (is_outdated or any(_may_reset(each, change) for each in history.requests))
    ]
    if difference.aspect != "content":
        real = history.route(difference.name, history.plain)[-1]
        original = rights(f"{history.cached}/{real}").get(difference.aspect)
        is_restored = difference.seen == original
        return is_restored and any(edit.action in ("replace", "move", "remove") for edit in edits)
    return _is_unchanged(difference, edits, history)


def links_to_written_files(difference, history):
    if difference.aspect != "content" or not _is_in_cache(difference.place, history):
        return False

    *passed, real = history.route(difference.name, history.plain)
    changes = history.changes_of(real)
    edits = [change for change in changes if change.in_copy and change.spelled not in passed]
    if _is_copy_of_target(passed, real, history) and _is_unchanged(difference, edits, history):
        return True

    links = [entry for entry in history.job.tree if entry.kind == "link"]
    absolute = {link.name for link in links if link.target == f"/{real}"}
    creations = [change for change in changes if change.before == "missing"]
    if absolute.isdisjoint(passed):  # The job has created the original through such a link.
        is_created = any(each.spelled in absolute and not each.in_copy for each in creations)
        return is_created and difference.seen in ABSENT

    is_created_in_copy = any(each.in_copy for each in creations)
    return is_created_in_copy and difference.seen == history.original(difference.name)


def hard_links(difference, history):
    if difference.aspect != "saved" or difference.action not in ("write", "append"):
        return False

    real = history.route(difference.name, history.plain)[-1]
    edits = [change for change in history.changes_of(real) if change.in_copy]
    is_replaced = any(it.action == "replace" and it.step > difference.step for it in edits)
    return bool(history.twins(real)) and is_replaced and _is_stored_by_itself(real, history)


# By the first cell of each row.
ROWS = {
    "Order and link counts": link_counts,
    "Modes": modes,
    "A team's files lose their group": lost_groups,
    "Mounted files are read-only": mounted_files,
    "Some mounted directories take no new files": directories_mounted_whole,
    "Shared copies are read-only": read_only_copies,
    "Uncached surroundings are missing": surroundings,
    "Neighbours are links": neighbours,
    "Some links differ": links,
    "Outdated files vanish": outdated_siblings,
    "A copy misses later changes": later_changes,
    "Writes stay in the copy": writes_into_copies,
    "A later request resets an edit": reset_edits,
    "A link can miss a write": links_to_written_files,
    "Hard links come apart": hard_links,
}


def row_for(difference, history):
    """The first row that allows a difference, or None."""
    return next((row for row, allows in ROWS.items() if allows(difference, history)), None)


def _has_user_namespace(history):
    """Whether the command has mounts, if only that of an original which --data could not cache."""
    places = {request.way.place for request in history.inputs()}
    return bool(history.mounts()) or not places.isdisjoint(history.mounted_originals)


def _was_made_on_the_way(name, history):
    """Whether the job made a file in a directory that, at the time, only led to copies."""
    return any(
        change.in_copy
        and change.before == "missing"
        and not is_within(parent_of(change.name), change.place.name)
        and parent_of(change.name) != change.place.directory
        for change in history.changes_of(name)
    )


def _is_on_the_way(difference, history):
    """Whether it is a directory that only leads to copies, or an entry that the job made there."""
    name, place = difference.name, difference.place
    is_made = any(change.in_copy for change in history.changes_of(name))
    directory = name if os.path.isdir(f"{history.plain}/{name}") else parent_of(name)
    if is_within(directory, place.name) or directory == place.directory:
        return False
    return is_made or (
        directory == name and (difference.aspect == "group" or difference.seen == "1700")
    )


def _may_reset(request, change):
    is_later = request.step > change.step or request.is_late
    return is_later and request.covers(change.name)


def _requested_names(history):
    return [each for request in history.requests for each in ways.requested_names(request.way)]


def _is_stored_by_itself(name, history):
    """Such a file has one name in the cache, and its other names are links."""
    requested = _requested_names(history)
    is_requested = any(each in requested for each in (name, *history.twins(name)))
    return is_requested or _is_large(name, history)


def _is_copy_of_target(passed, real, history):
    """Whether one of the links on the way to ``real`` leaves a requested directory."""
    return any(
        is_within(link, directory) and not is_within(real, directory)
        for link in passed
        for directory in _requested_names(history)
    )


def _keeps_edited_file(difference, history):
    """Whether the job sees a file of --data that it has edited, and not the newer original."""
    inputs = [request for request in history.inputs() if request.way.kind.startswith("data-")]
    is_of_data = any(request.covers(difference.name) for request in inputs)
    if difference.aspect != "content" or not is_of_data:
        return False

    changes = history.changes_of(difference.name)
    edits = [change for change in changes if change.in_copy]
    last_of_original = max((each.step for each in changes if not each.in_copy), default=-1)
    is_edited = any(edit.step < last_of_original for edit in edits)
    return is_edited and _shows(difference, edits[-1])


def _is_in_cache(place, history):
    roots = (history.cached, history.typed)
    return not any(is_within(place.path, f"{root}/{SERVER}") for root in roots)


def _may_be_copy(difference, history):
    return _is_in_cache(difference.place, history) or history.is_mounted(difference.name)


def _is_from_server(name, history):
    """Whether a name is or leads to an entry that the job has not created."""
    if is_within(name, UNPACKED):
        return True
    has_moved = any(each.action == "move" or not each.place for each in history.changes_of(name))
    return has_moved or any(history.original(each) != "missing" for each in history.routes(name))


def _is_of_other_group(name, history):
    """Whether the daemon cannot set a file's group, such as that of a base Python of root's."""
    path = f"{history.plain}/{name}"
    if os.geteuid() == 0 or not os.path.exists(path):
        return False
    return os.stat(path).st_gid not in (os.getegid(), *os.getgroups())


def _mode_of_original(name, history):
    """The mode on the file server, or None if the file is not there."""
    path = f"{history.cached}/{name}"
    return os.stat(path).st_mode & 0o777 if os.path.exists(path) else None


def _is_large(name, history):
    path = f"{history.cached}/{name}"
    return os.path.isfile(path) and os.path.getsize(path) > MIB


def _is_mounted_whole(name, history):
    real = history.route(name, history.cached)[-1]
    if not history.is_mounted(real):
        return False

    # Its other files count against the limit too, but the tree has fewer than 100 of them.
    full = [
        entry.name
        for entry in history.job.tree
        if entry.kind == "many" and entry.size > MOUNTS_MAX - 100
    ]
    return ".dist-info/" in real or any(is_within(real, each) for each in full)


def _is_writable(difference, history):
    """Whether the manual promises that the job can edit a file."""
    place = difference.place
    if place.way.kind == "get-extract":
        return False
    if history.job.daemon == "kept":
        return True
    if history.job.daemon == "own":
        return any(request.way.kind in ways.SAVED for request in history.inputs())
    is_inside = is_within(difference.name, place.name)
    return history.job.daemon == "shared" and is_inside and _is_private(place.way, history)


def _may_be_real_copy(difference, history):
    """Whether a file is an index, or in a small input under --share, and so always writable."""
    inputs = [request.way for request in history.inputs() if request.way.kind in ways.SAVED]
    names = history.routes(difference.name)
    if any(name.startswith(f"{way.names[0]}.") for way in inputs for name in names):
        return True
    return history.job.daemon == "shared" and any(_is_private(way, history) for way in inputs)


def _is_private(way, history):
    """Whether a job with --share gets real copies of an input's files."""
    entries = [each for each in history.job.tree if is_within(each.name, way.names[0])]
    return (
        way.kind in ways.SAVED
        and sum(entry.size for entry in entries) <= PRIVATE_COPY_MAX_BYTES
        and all(each.size < PRIVATE_COPY_MAX_ENTRIES for each in entries if each.kind == "many")
    )


def _input_directories(history):
    """The directories that are cached before the command starts."""
    return [
        request.way.names[0]
        for request in history.inputs()
        if request.way.kind in ("data-directory", "prefetch") and not request.is_late
    ]


def _is_other_copy(name, place, history):
    """Whether a name beside a place is in a copy that `..` must reach."""
    if place.way.kind in ways.ENVIRONMENTS:
        return False
    if history.job.daemon != "own" and place.way.kind in ways.SAVED:
        return False
    if history.involves_links(name) or ways.has_late_copies(history.job):
        return False

    # The tree of --data is not beside the shared copies.
    kinds = ["prefetch", "get-directory", *["data-directory"] * (place.way.kind in ways.SAVED)]
    return any(
        request.step >= history.started
        and request.way.kind in kinds
        and is_within(name, request.way.names[0])
        and not history.is_mounted(request.way.names[0])
        and not any(change.step > request.step for change in history.changes_of(name))
        and not any(step.action == "evict" for step in history.job.steps[request.step :])
        and not history.mounts()
        for request in history.requests
    )


def _current_since(difference, history):
    """The step up to which a place must show the changes of the originals at a name."""
    place, name = difference.place, difference.name
    since = [place.since if is_within(name, place.name) else -1]
    if place.way.kind == "env-command" and any(each.covers(name) for each in history.inputs()):
        return min(since[0], history.started)  # Just after `run`, `env` makes only a quick check.

    is_private = history.job.daemon != "own" and place.way.kind in ways.SAVED
    if is_within(name, place.name) and not is_private and not history.involves_links(name):
        since += [
            request.step
            for request in history.requests
            if request.by_this_job
            and request.way.place not in history.originals
            and request.way.kind in ("get-file", "get-list", "get-directory")
            and any(_renews(each, name, place) for each in ways.requested_names(request.way))
            and place.way.kind not in ways.ENVIRONMENTS
            and not history.mounts()
        ]

    is_sibling = place.is_file and parent_of(name) == place.directory
    if is_sibling and not history.involves_links(name) and _has_renewed(place, history):
        since.append(place.since)
    if history.is_mounted(name):
        return min(max(since), history.started) if _is_in_cache(place, history) else history.started
    return max(since)


def _renews(requested, name, place):
    """Whether a request renews a name in a place. A tree does not follow that for its parent."""
    is_above_tree = place.way.kind == "data-directory" and not is_within(requested, place.name)
    return is_within(name, requested) and not is_above_tree


def _has_renewed(place, history):
    """Whether the request of a place has replaced an outdated copy, and so checked its siblings."""
    earlier = [
        request
        for request in history.requests
        if request.step < place.since
        and (request.covers(place.name) or place.directory in map(parent_of, request.reach))
    ]
    # A late copy may have come after the change, so that this request was a hit.
    if any(request.is_late for request in earlier):
        return False

    return (
        bool(earlier)
        and earlier[-1].covers(place.name)
        and any(
            not change.in_copy and earlier[-1].step < change.step < place.since
            for change in history.changes_of(place.name)
        )
    )


def _is_checked_after(change, history):
    """Whether a later request is for a sibling of what has changed, or of a link to it."""
    links = [entry.name for entry in history.job.tree if entry.kind == "link"]
    names = [change.name, *(link for link in links if change.name in history.routes(link))]
    names += [each.name for each in history.changes if each.led_to == change.name]  # former links
    return any(
        request.step > change.step and parent_of(name) in map(parent_of, request.reach)
        for request in history.requests
        for name in names
    )


def _is_own(change, difference):
    """Whether the job looks at a change in the way in which it has made it."""
    if change.place != difference.place:
        return False
    names = (change.name, change.spelled, difference.name)
    return change.action != "twin" and (
        change.spelled == difference.name
        or all(is_within(name, difference.place.name) for name in names)
    )


def _shows(difference, change):
    """Whether the job sees the effect of a change."""
    if change.action in ("move", "remove"):
        return difference.seen in ABSENT
    return f"new-{change.step}" in difference.seen.split()


def _is_former(difference, changes, history):
    """Whether the job sees the state before one of these changes."""
    former = [each for change in changes for each in history.former_contents(change)]
    if difference.seen in ABSENT:
        return any(each in ABSENT for each in former)
    return difference.seen in former


def _is_unchanged(difference, changes, history):
    """Whether the job sees what it would if one of these changes had not been made."""
    is_original = difference.seen == history.original(difference.name)
    return bool(changes) and (is_original or _is_former(difference, changes, history))
