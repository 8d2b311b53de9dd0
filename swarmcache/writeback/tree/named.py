"""Decides how ``cp -r`` treats each source on its command line. It changes nothing.

A named link is followed, since scripts rely on ``cp -r out/latest DST``. But ``out/*`` names links
too, so following one must not destroy what a copy of the link itself would keep.
"""

from __future__ import annotations

import os
import stat
from functools import partial

from swarmcache.engine.client.files.source import is_directory, lexists, real_path_of
from swarmcache.engine.client.threads import check_cancelled
from swarmcache.values.paths import is_within, with_ancestors
from swarmcache.writeback.link_targets import (
    LINKED,
    RELOCATED,
    UNEDITED,
    is_other_link,
    is_relocated_copy,
    leads_to,
    leads_to_copy_of,
)
from swarmcache.writeback.modes import Modes
from swarmcache.writeback.pipeline import for_each
from swarmcache.writeback.session import Run
from swarmcache.writeback.target import real_place
from swarmcache.writeback.tree.entries import Entry, Paths
from swarmcache.writeback.tree.listing import LEFT_OUT, is_cache, list_entries
from swarmcache.writeback.updates import NEWER, status_of, stays_for_link

INTO_ITSELF = "a directory cannot be copied into itself"
EDITS_LEFT_OUT = "left as it is, because it is a link; the edits of the cached copy are not copied"


def named_entries(run: Run, pairs: list[tuple[bytes, bytes]], destination: bytes) -> list[Entry]:
    """The sources that the user has named, from which a listing starts."""
    entries = for_each(_followed, list(dict.fromkeys(pairs)))
    others = {entry.paths.real_source: entry for entry in entries if not entry.is_named_link}
    return for_each(partial(_decide, run, others, destination), entries)


def renew_links(run: Run, tops: list[Entry], destination: bytes) -> list[Entry]:
    """The sources of a further pass. A link is followed if the source that it led to is gone."""

    def renew(top: Entry) -> Entry:
        if not top.link_end or os.path.lexists(top.link_end):
            return top
        return _decide(run, {}, destination, _followed((top.paths.source, top.paths.target)))

    return for_each(renew, tops)


def _followed(pair: tuple[bytes, bytes]) -> Entry:
    """The entry of a source if all links are followed, on both sides."""
    source, target = pair
    paths = Paths(source, target, real_path_of(source), real_path_of(target))
    return Entry(paths, None, is_directory(source), is_named_link=os.path.islink(source))


def _decide(run: Run, others: dict[bytes, Entry], destination: bytes, entry: Entry) -> Entry:
    source, target, real_source, real_target = entry.paths
    if real_source == real_target and os.path.exists(source) and is_other_link(source, target):
        return entry._replace(skip_note=LINKED)
    if entry.is_directory and is_cache(real_source):
        return entry._replace(skip_note=LEFT_OUT)
    if is_relocated_copy(real_source, real_target, run.modes):
        return entry._replace(skip_note=RELOCATED)

    if entry.is_named_link and os.path.exists(source) and is_other_link(source, target):
        entry = _decide_link(run, others, entry)
    if entry.skip_note or not entry.is_directory:
        return entry

    if is_within(entry.paths.real_target, real_source):
        return entry._replace(error=INTO_ITSELF)

    follow = target == destination and not entry.replaces_link
    real_target = real_place(target.rstrip(b"/") or target, follow=follow)
    return entry._replace(paths=entry.paths._replace(real_target=real_target))


def _decide_link(run: Run, others: dict[bytes, Entry], entry: Entry) -> Entry:
    """Decide about a named link that does not dangle."""
    source, target, real_source, real_target = entry.paths
    there = status_of(target, follow=False)
    if there is None:
        return entry

    if run.modes.original_of(real_source) == real_target:
        return _over_original(run.modes, entry)

    is_cached = bool(run.modes.original_of(real_source))
    is_copy_of_target = is_cached and leads_to_copy_of(source, real_target, run.modes)
    if not stat.S_ISLNK(there.st_mode):
        return _over_original(run.modes, entry) if is_copy_of_target else entry
    # The link may have been turned to other data, whose files differ without any edit.
    may_stay = is_copy_of_target and os.path.exists(target)
    if may_stay and real_source in _unedited(run.modes, entry, missing_is_edit=False):
        return entry._replace(skip_note=UNEDITED)

    try:
        return _over_link(run, others, entry, there)
    except OSError:  # the job is just moving the link
        return _replacing_link(entry)


def _over_original(modes: Modes, entry: Entry) -> Entry:
    """Decide about a named link to the cached copy of its target. Only the edits are delivered.

    A target that is a link to the original stays. A copy in its place would be stale, and would
    lack the protection of the original's directories. A file is written through that link. A
    directory is not, since it may be a dataset that the job only reads through its project.
    """
    paths = entry.paths
    unedited = _unedited(modes, entry)
    if paths.real_source in unedited:
        return entry._replace(skip_note=UNEDITED)

    if os.path.islink(paths.target):
        if entry.is_directory:
            return entry._replace(skip_note=EDITS_LEFT_OUT)
        paths = paths._replace(target=paths.real_target)
    return entry._replace(paths=paths, unedited=unedited)


def _over_link(run: Run, others: dict[bytes, Entry], entry: Entry, there: os.stat_result) -> Entry:
    """Decide about a named link whose target is a link too. Raises OSError."""
    entry = _replacing_link(entry)
    source, target, end, place = entry.paths
    real_link = real_place(source, follow=False)

    if text := _text_among(others, run.modes, entry.paths):
        paths = entry.paths._replace(real_source=real_link)
        return entry._replace(paths=paths, is_directory=False, link_text=text, link_end=end)

    if leads_to(os.readlink(source), real_link, place, there, modes=None):
        return entry._replace(skip_note=LINKED)

    if run.update and stays_for_link(source, os.lstat(source), end, target, there):
        return entry._replace(skip_note=NEWER)
    return entry


def _replacing_link(entry: Entry) -> Entry:
    place = real_place(entry.paths.target, follow=False)
    return entry._replace(paths=entry.paths._replace(real_target=place), replaces_link=True)


def _text_among(others: dict[bytes, Entry], modes: Modes, link: Paths) -> bytes:
    """The text with which a link's copy leads into the copy of another source; empty if none does.

    With ``out/*``, that is ``steps/2`` for a link to ``/tmp/out/steps/2``.
    """
    end = link.real_source
    holder = next(filter(others.__contains__, with_ancestors(end)), None)
    if holder is None:
        return b""

    is_left_out = modes.original_of(end) and not modes.original_of(holder)  # with the whole cache
    if is_left_out:
        return b""

    copy = others[holder].paths.target + end.removeprefix(holder)
    return os.path.relpath(copy, os.path.dirname(link.target))


def _unedited(modes: Modes, copy: Entry, *, missing_is_edit: bool = True) -> frozenset[bytes]:
    """The real paths in a cached copy at and below which no job has made or changed anything.

    ``missing_is_edit``: what the original lacks counts too, since the copy may be all that is left.
    """
    entries = list_entries([copy], modes)

    def is_edited(entry: Entry) -> bool:
        check_cancelled()
        if entry.stored_file and entry.skip_note:  # it does not replace its original
            return False
        if entry.error or entry.status is None:  # the copy reports it
            return True
        if missing_is_edit and not lexists(entry.paths.target):
            return True
        if entry.is_directory:
            return False
        return modes.is_of_job(entry.stored_file or entry.paths.real_source, entry.status)

    unedited = {entry.paths.real_source for entry in entries}
    for entry, has_edit in zip(entries, for_each(is_edited, entries), strict=True):
        if has_edit:
            unedited.difference_update(with_ancestors(entry.paths.real_source))
    return frozenset(unedited)
