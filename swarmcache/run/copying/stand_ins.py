"""Keeps ``rsync`` out of a copy from changing originals where only swarmcache has made them differ.

A *stand-in* is such an entry of a copy, which the job has not changed: a link for its original, a
file or directory for a link, or an entry with another mode or group. Filter rules hide the files
and links among them. rsync must still enter a directory, so that gets its attributes from a
*skeleton*: a tree of empty directories that comes first among the sources.
"""

from __future__ import annotations

import os
import re
import shutil
import stat
import tempfile
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

from swarmcache.system.copies import is_alike
from swarmcache.system.files.attributes import rights_of
from swarmcache.system.logic.copy_modes import modes_of_copies
from swarmcache.values.views import view_of
from swarmcache.writeback.modes import Modes
from swarmcache.writeback.releases import real_name

_WRITE_BY_ANY = 0o222
_EXTENSION = re.compile(rb"\.\w+\Z")
_NAMED_MAX = 10  # hidden files with one extension, beyond which one rule covers them


class Change(NamedTuple):
    """An entry that rsync would change. ``items``: its code, as from ``--itemize-changes``.

    ``name``: as the filter rules see it. The other paths are real, but for their last part.
    """

    items: bytes
    name: bytes
    source: bytes
    destination: bytes

    @property
    def is_removal(self) -> bool:
        return self.items.startswith(b"*")

    @property
    def is_directory(self) -> bool:
        return self.items[1:2] == b"d" and not self.is_removal

    @property
    def is_link(self) -> bool:
        return self.items[1:2] == b"L"


class Spared(NamedTuple):
    """The changes of a call: those to make, those to hide, and the directories for a skeleton."""

    wanted: list[Change]
    hidden: list[Change]
    directories: list[Change]


def spare_originals(changes: Sequence[Change], modes: Modes) -> Spared:
    """Sort the changes of a dry run, in which each directory precedes its entries."""
    spared = Spared([], [], [])
    for_links: dict[bytes, list[Change]] = {}  # each directory for a link, with its entries
    for change in changes:
        above = next((name for name in parents_of(change.name) if name in for_links), None)
        if above is not None:
            for_links[above].append(change)
        elif not _goes_to_original(change, modes):
            spared.wanted.append(change)
        elif change.is_directory and os.path.islink(change.destination):
            for_links[change.name] = [change]
        elif not _stands_in(change, modes):
            spared.wanted.append(change)
        else:
            (spared.directories if change.is_directory else spared.hidden).append(change)

    for directory, *entries in for_links.values():
        files = (each for each in entries if not (each.is_directory or each.is_removal))
        if any(_is_of_job(each.source, modes) for each in files):
            spared.wanted.extend([directory, *entries])
        else:
            spared.hidden.append(directory)
    return spared


def _goes_to_original(change: Change, modes: Modes) -> bool:
    """Whether a source is in a copy, and its destination is its original."""
    original = modes.original_of(change.source)
    if not original or original == change.destination:
        return bool(original)
    is_directory = change.is_directory and not os.path.islink(change.destination)
    return (os.path.realpath if is_directory else real_name)(original) == change.destination


def _stands_in(change: Change, modes: Modes) -> bool:
    try:
        if change.is_removal:
            return _leads_to_copies_only(change.source)
        copy = os.lstat(change.source)
        if stat.S_ISLNK(copy.st_mode):
            leads_there = os.path.realpath(change.source) == os.path.realpath(change.destination)
            is_harmful = leads_there or os.path.lexists(change.destination)
            return is_harmful and not modes.is_of_job(change.source, copy)
        original = os.lstat(change.destination)
    except OSError:
        return False

    # If the two agree, an option such as --chmod has asked for the change.
    has_other_rights = (copy.st_mode, copy.st_gid) != (original.st_mode, original.st_gid)
    has_other_rights |= not set(b"ax").isdisjoint(change.items)  # a copy has no ACL
    if stat.S_ISDIR(copy.st_mode):
        return has_other_rights and _has_given_rights(change, copy, original)
    if modes.is_of_job(change.source, copy):
        return False
    if stat.S_ISLNK(original.st_mode):
        return True
    has_other_content = change.items[2:3] == b"c" or not is_alike(copy, original)
    if has_other_content or not has_other_rights:
        return False
    return _has_given_rights(change, copy, original)


def _leads_to_copies_only(missing: bytes) -> bool:
    """Whether an entry is missing from a directory that is no copy. Raises OSError."""
    directory = os.path.dirname(missing)
    while not os.path.lexists(directory):
        directory = os.path.dirname(directory)
    return bool(os.lstat(directory).st_mode & stat.S_ISVTX)


def _has_given_rights(change: Change, copy: os.stat_result, original: os.stat_result) -> bool:
    """Whether an entry's mode and group are from swarmcache, and not from the job."""
    if stat.S_IFMT(copy.st_mode) != stat.S_IFMT(original.st_mode):
        return False
    if stat.S_ISDIR(copy.st_mode) and copy.st_mode & ~original.st_mode & stat.S_ISVTX:
        return True  # it only leads to copies

    if _is_closed_by_job(change, copy, original):
        return False

    is_real_copy = copy.st_nlink == 1 and bool(view_of(change.source))
    is_jobs_own = stat.S_ISDIR(copy.st_mode) or is_real_copy
    if stat.S_ISREG(copy.st_mode) and is_jobs_own and not copy.st_mode & _WRITE_BY_ANY:
        return False
    can_set_group = original.st_gid in (os.getegid(), *os.getgroups())
    if is_jobs_own and can_set_group and copy.st_gid != original.st_gid:
        return False
    return stat.S_IMODE(copy.st_mode) in modes_of_copies(original.st_mode)


def _is_closed_by_job(change: Change, copy: os.stat_result, original: os.stat_result) -> bool:
    """Whether the group or others lack a right that a copy in the original's group is given."""
    lacking = original.st_mode & ~copy.st_mode & (stat.S_IRWXG | stat.S_IRWXO)
    if not copy.st_mode & _WRITE_BY_ANY:  # jobs share it
        lacking &= ~_WRITE_BY_ANY
    if not lacking:  # an ACL only narrows the mode, and reading it may cost the file server a call
        return False

    with suppress(OSError):
        given = rights_of(original.st_mode, original.st_gid, change.destination)
        return copy.st_gid == given.group and bool(lacking & given.mode)
    return False


def _is_of_job(path: bytes, modes: Modes) -> bool:
    with suppress(OSError):
        return modes.is_of_job(path, os.lstat(path))
    return True


def parents_of(name: bytes) -> Iterable[bytes]:
    """The directories above a relative name, nearest first."""
    while name := os.path.dirname(name).rstrip(b"/"):
        yield name


def filter_rules(spared: Spared, end: bytes) -> bytes:
    """The rules that hide stand-ins from the sender, and protect their originals from deletion.

    rsync tries each rule on each file, and all files of a shared copy may lack write permission. So
    the rules name extensions where they can, and else the shorter of the two lists.
    """
    shown = {change.name for change in (*spared.wanted, *spared.directories)}
    shown |= {parent for name in shown for parent in parents_of(name)}
    hidden = _patterns([change.name for change in spared.hidden], shown)
    if len(hidden) <= len(shown):
        rules = [kind + pattern for kind in (b"H ", b"P ") for pattern in hidden]
    else:
        removed = {change.name for change in spared.wanted if change.is_removal}
        rules = [b"S " + _pattern(name) for name in sorted(shown - removed)]
        rules += [b"R " + _pattern(name) for name in sorted(removed)]
        rules += [b"H *", b"P *"]
    return b"".join(rule + end for rule in rules)


def _patterns(hidden: Sequence[bytes], shown: Iterable[bytes]) -> list[bytes]:
    """Patterns that match all hidden names and no shown one. rsync changes no third name."""
    extensions = Counter(map(_extension_of, hidden))
    common = {extension for extension, count in extensions.items() if count > _NAMED_MAX}
    common -= {b"", *map(_extension_of, shown)}
    named = (name for name in hidden if _extension_of(name) not in common)
    return [*(b"*" + extension for extension in sorted(common)), *map(_pattern, named)]


def _extension_of(name: bytes) -> bytes:
    match = _EXTENSION.search(name)
    return match[0] if match else b""


def _pattern(name: bytes) -> bytes:
    """The pattern for one name. A backslash escapes only in a pattern that has a wildcard."""
    if re.search(rb"[*?[\n\r]", name):
        name = re.sub(rb"[\n\r]", b"?", re.sub(rb"([*?[\\])", rb"\\\1", name))
    return b"/" + name


def make_skeleton(directories: Sequence[Change], parent: str | None) -> bytes:
    """Make the skeleton in a directory that ends with the job, and return its path.

    Its directories have the rights of their destinations, and the times of their sources.
    """
    top = os.fsencode(tempfile.mkdtemp(prefix=".swarmcache-", dir=parent))
    models: dict[bytes, tuple[bytes, bytes]] = {}  # by name: the sources of rights and of times
    for change in directories:
        os.makedirs(os.path.join(top, change.name), exist_ok=True)
        source = change.source
        for name in parents_of(b"./" + change.name) if change.name != b"." else ():
            source = os.path.dirname(source)
            models.setdefault(os.path.normpath(name), (source, source))
        models[change.name] = change.destination, change.source

    for name, (rights, times) in models.items():
        path = os.path.join(top, name)
        with suppress(OSError):
            os.chown(path, -1, os.stat(rights).st_gid)
        shutil.copystat(rights, path)
        status = os.stat(times)
        os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
    return top
