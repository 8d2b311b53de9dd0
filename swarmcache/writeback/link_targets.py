"""Recognises the links whose plain copy would replace their data, or would dangle.

A job often links an input into its work directory, and later copies that directory back to where
the input lies. A copy of the link would replace the input with a link to itself.

A cache can store a large file as a link to another cached file, and ``cp -r`` then delivers the
content. Unless it is named, such a file replaces its own original only if the job has edited it,
and never if it is a second hard link. In a mounted directory, ``cp`` takes such a file for a link.
The copy of an environment never replaces its original, which its relocated files would break.

No copy of a link leads into a cache. It leads to the original, or else has the file's content.
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Iterator
from contextlib import closing, suppress

from swarmcache.engine.client.files.source import open_source
from swarmcache.engine.wire.layers import LAYER_NAME, without_layer
from swarmcache.errors import SourceUnreadable
from swarmcache.system.copies import is_alike
from swarmcache.system.job_mounts import LINKS_SUFFIX
from swarmcache.system.lazy_imports import IMPORTING
from swarmcache.system.linux import MAXSYMLINKS
from swarmcache.values.locations import BUCKETS_ROOT, EXTRACTIONS_ROOT, LINK_MTIME_NS
from swarmcache.values.paths import is_within
from swarmcache.values.views import view_of
from swarmcache.writeback.captures import Capture
from swarmcache.writeback.modes import Modes
from swarmcache.writeback.target import real_place
from swarmcache.writeback.updates import status_of

LINKED = "left as it is, because its source is a link to it"
UNEDITED = "left as it is, because its source is a link to an unedited cached copy of it"
RELOCATED = (
    "left as it is, and without the job's changes, because its source is the relocated copy of"
    " this environment"
)
SECOND_NAME = "left as it is, because the cache has its source as a link to another, edited file"
DANGLING = "left as it is, because its source is a link to a copy that run has removed"
ONLY_IN_CACHE = (
    "is a link into a cache, and leads to nothing that has an original; to copy a directory behind"
    " it, name the link as a source"
)
# The directories of ``run`` on a node, for its cache and for the links to its inputs.
_DIRECTORY_OF_RUN = re.compile(rb"/swarmcache-\d+-")
_LINKS_OF_RUN = re.compile(rb"/swarmcache-\d+-[^/]*%s/" % re.escape(LINKS_SUFFIX.encode()))


def is_other_link(source: bytes, target: bytes) -> bool:
    """Whether a source is a symbolic link, and is not the directory entry ``target`` itself."""
    source, target = source.rstrip(b"/"), target.rstrip(b"/")
    if not os.path.islink(source):
        return False
    return real_place(source, follow=False) != real_place(target, follow=False)


def leads_to(
    text: bytes,
    real_source: bytes,
    real_target: bytes,
    there: os.stat_result,
    modes: Modes | None,
) -> bool:
    """Whether a link with this text, or its copy, leads to or through the entry at the target.

    ``there``: the status of that entry. With ``modes``, a link to its cached copy counts too, since
    the original would be lost with the cache.
    """
    starts = [real_source] if text.startswith(b"/") else [real_source, real_target]

    for start in starts:
        for path, status in _entries_on_the_way(os.path.dirname(start), text):
            if real_target in (path, modes and modes.original_of(path)):
                return True
            if status is not None and os.path.samestat(status, there):  # as through a bind mount
                return True

    if modes is None:
        return False

    # The target may be a link to the original, or the copy may be named after such a link.
    end = os.path.realpath(os.path.join(os.path.dirname(real_source), text))
    return modes.real_original_of(end) == os.path.realpath(real_target)


def stored_file(real_link: bytes, status: os.stat_result, modes: Modes) -> bytes:
    """The cached file for which a cache has this link, where the original is a regular file.

    A cache stores a second hard link that way, and a file on another of its disks. Returns the
    file's real path, which is empty for any other link.
    """
    original = modes.original_of(real_link)
    if not original:
        return b""

    end = os.path.realpath(real_link)
    if not (modes.original_of(end) and os.path.isfile(end)):
        return b""
    if modes.is_of_job(real_link, status):
        return b""
    if modes.original_of(end) == original:  # on another disk; the original may be gone by now
        return end

    with suppress(OSError):
        if stat.S_ISREG(os.lstat(original).st_mode):
            return end
    return b""


def replaced_copy(real_link: bytes, status: os.stat_result, modes: Modes) -> bytes:
    """The original behind a link that has replaced a link to a removed copy; otherwise empty."""
    if status.st_mtime_ns != LINK_MTIME_NS or view_of(real_link):
        return b""

    original = modes.original_of(real_link)
    with suppress(OSError):
        is_to_original = bool(original) and os.readlink(real_link) == original
        if is_to_original and os.path.isfile(original) and os.access(original, os.R_OK):
            return os.path.realpath(original)
    return b""


def is_relocated_copy(real_source: bytes, real_target: bytes, modes: Modes) -> bool:
    """Whether a source is what runs in place of its target, in the copy of an environment.

    It has the cache's paths in its files and links, so it would break the original. What a job has
    made there is no such source.
    """
    if not modes.is_in_layer(real_source):
        return False
    if modes.real_original_of(real_source) != real_target or not os.path.exists(real_target):
        return False

    if os.path.isdir(real_source):
        return os.path.isdir(without_layer(real_source))
    return _names_layer(real_source)


def _names_layer(path: bytes) -> bool:
    """Whether a file contains the path of a layer."""
    with IMPORTING:
        import mmap

    try:
        with closing(open_source(path)) as source:
            content = mmap.mmap(source.fd, 0, access=mmap.ACCESS_READ)
    except (OSError, SourceUnreadable, ValueError):  # an empty file cannot be mapped
        return False

    with content:
        return content.find(LAYER_NAME) >= 0


def leads_to_copy_of(source: bytes, real_target: bytes, modes: Modes) -> bool:
    """Whether a source that ends in a cache is a job's link to the copy of a target.

    A copy can be named after a link to its original, or after another hard link. A path from
    swarmcache does not count, even if it is a link: a job names it to restore the original.
    """
    if not _is_link_of_job(source, modes):
        return False

    path = real_place(source, follow=False)
    has_passed_target = False

    for _ in range(MAXSYMLINKS):
        try:
            status = os.lstat(path)
            text = os.readlink(path) if stat.S_ISLNK(status.st_mode) else b""
        except OSError:
            return False

        is_for_target = modes.real_original_of(path) == real_target
        if not text:
            return is_for_target or has_passed_target

        if is_for_target and not modes.is_of_job(path, status):
            has_passed_target = True
        path = real_place(os.path.join(os.path.dirname(path), text), follow=False)
    return False


def is_link_to_outdated_copy(
    source: bytes, real_source: bytes, real_target: bytes, modes: Modes
) -> bool:
    """Whether a source is a job's link to an unedited copy of a target that has changed since.

    A copy with the target's size and mtime does not count, since it may hide an edit.
    """
    if not modes.original_of(real_source):
        return False

    status = status_of(real_source, follow=False)
    there = status_of(real_target, follow=False)
    if not (status and there and stat.S_ISREG(status.st_mode)) or is_alike(status, there):
        return False
    return leads_to_copy_of(source, real_target, modes) and not modes.is_of_job(real_source, status)


def _is_link_of_job(path: bytes, modes: Modes) -> bool:
    status = status_of(path, follow=False)
    if status is None or not stat.S_ISLNK(status.st_mode):
        return False

    place = real_place(path, follow=False)
    if modes.original_of(place):
        return modes.is_of_job(place, status)
    return not _LINKS_OF_RUN.search(place)


def lasting_text(link: Capture, real_source: bytes, real_top: bytes, modes: Modes) -> bytes:
    """The text for the copy of a link below the named source ``real_top``; empty if there is none.

    That is the link's own text, unless it leads into a cache, or swarmcache has written it for a
    place in a cache. The copy then leads to the original instead. Raises OSError.
    """
    text = link.content
    next_step = os.path.normpath(os.path.join(os.path.dirname(real_source), text))
    is_relative = not os.path.isabs(text)
    if is_relative and is_within(next_step, real_top):
        return text
    if not _is_temporary(next_step, modes):
        return text

    original = modes.original_of(real_source)
    if original and not modes.is_of_job(real_source, link.status) and os.path.exists(original):
        has_own_text = os.path.islink(original) and os.readlink(original) == text
        return text if has_own_text else os.path.realpath(original)

    if original and is_relative:  # it means the same beside the original as it does here
        is_needed = os.path.isfile(real_source) and not modes.is_of_job(real_source, link.status)
        return b"" if is_needed else text
    return _text_to_end(real_source, real_top, modes)


def _is_temporary(path: bytes, modes: Modes) -> bool:
    """Whether a path is in a cache, or among the links that ``run`` makes for a job's inputs."""
    return bool(modes.original_of(path) or _LINKS_OF_RUN.search(path))


def _text_to_end(real_link: bytes, real_top: bytes, modes: Modes) -> bytes:
    """A text that reaches the data behind a link without a cache; empty if only a cache has it."""
    end = os.path.realpath(real_link)
    if not _is_temporary(end, modes):
        return end

    original = modes.real_original_of(end)
    if original and os.path.exists(original) and not _is_edited_file(end, modes):
        return original
    if is_within(end, real_top):
        return os.path.relpath(end, os.path.dirname(real_link))
    return b""


def _is_edited_file(real_path: bytes, modes: Modes) -> bool:
    return os.path.isfile(real_path) and modes.is_of_job(real_path, os.stat(real_path))


def leads_to_input_without_original(real_link: bytes, modes: Modes) -> bool:
    """Whether a link leads into an unpacked archive, or into the copy of a prefix."""
    end = modes.original_of(os.path.realpath(real_link))
    return is_within(end, EXTRACTIONS_ROOT) or is_within(end, BUCKETS_ROOT)


def file_only_in_cache(
    real_link: bytes, status: os.stat_result, real_top: bytes, modes: Modes
) -> bytes:
    """The real path of the file behind a link that has no ``lasting_text``; otherwise empty."""
    with suppress(OSError):
        link = Capture(os.readlink(real_link), status)
        if not lasting_text(link, real_link, real_top, modes) and os.path.isfile(real_link):
            return os.path.realpath(real_link)
    return b""


def leads_into_ended_job(text: bytes, real_source: bytes) -> bool:
    """Whether a link leads to a copy that ``run`` has removed.

    Nothing tells any more whose copy that was, so it may have been that of the link's target.
    """
    entries = _entries_on_the_way(os.path.dirname(real_source), text)
    return any(status is None and _DIRECTORY_OF_RUN.search(path) for path, status in entries)


def _entries_on_the_way(
    directory: bytes, text: bytes
) -> Iterator[tuple[bytes, os.stat_result | None]]:
    """Resolve a link in a real directory, and yield the real path of each entry that it visits.

    An entry that cannot be examined has no status, and is taken for a directory.
    """
    names = _names_in(text)
    links_left = MAXSYMLINKS

    while names and links_left:
        name = names.pop()
        path = os.path.normpath(os.path.join(directory, name))
        if name in (b"/", b".", b".."):
            directory = path
            continue

        try:
            status = os.lstat(path)
            next_text = os.readlink(path) if stat.S_ISLNK(status.st_mode) else b""
        except OSError:
            status, next_text = None, b""
        yield path, status

        if next_text:
            names += _names_in(next_text)
            links_left -= 1
        else:
            directory = path


def _names_in(text: bytes) -> list[bytes]:
    """The steps of a path as a stack, with the first on top. The root is the step ``/``."""
    root = [b"/"] if text.startswith(b"/") else []
    return [*filter(None, reversed(text.split(b"/"))), *root]
