"""Caches a directory file by file, for daemons without snapshots and for ``--all-or-nothing``.

Each copy is at its source's real path below the cache directory, so the copies form the same tree.
The client adds empty directories and symbolic links. A link to a file leads to that file's copy. If
any entry cannot be mirrored, the answer is the original directory.

Invariant: a directory that is reported as cached has exactly the source's regular files and links,
except transient ones, and each file is a verified copy.
"""

from __future__ import annotations

import errno
import os
import stat
from contextlib import suppress

from swarmcache.base.lazy_imports import IMPORTING
from swarmcache.base.locations import LINK_MTIME_NS, LINK_PREFIX
from swarmcache.base.paths import is_below, with_ancestors
from swarmcache.client.answers import Answer
from swarmcache.client.calls.threads import current_names
from swarmcache.client.connection.local_socket import Connections, reason_of
from swarmcache.client.files.exchanges import reported
from swarmcache.client.files.link_names import replace_link
from swarmcache.client.files.source import is_directory, real_path_of
from swarmcache.client.files.transient import is_transient
from swarmcache.client.request import Request, get_files
from swarmcache.errors import (
    BadMessage,
    DaemonRefused,
    DaemonUnavailable,
    ReasonCode,
    SourceUnreadable,
    SwarmcacheError,
)

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Iterator


LEADS_NOWHERE = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)
# Harmless errors of rmdir: another client is changing the directory, or the daemon owns it and
# removes it with its last file.
LEFT_TO_OTHERS = (errno.ENOENT, errno.ENOTDIR, errno.ENOTEMPTY, errno.EPERM, errno.EACCES)


class NotMirrored(SwarmcacheError):
    """The copy cannot match the source directory. The message gives the reason."""

    reason_code = ReasonCode.COPY_UNUSABLE


class DirectoryAnswer(Answer):
    """The result for a directory. ``files``: the answers for its files. ``made``: the links and
    directories that this call created, in order."""

    __slots__ = ("files", "made")

    files: list[Answer]
    made: list[bytes]


class Listing:
    """The entries below a directory. Names are relative to ``root``, a real path.

    ``files``: the files of the tree, followed by link targets outside it. ``links``: the text of
    each link, or None for the copy of its entry in ``link_targets``. ``unseen``: unreadable
    entries, with the reason. ``fault``: the first reason why the directory cannot be mirrored.
    """

    def __init__(self, asked: bytes, root: bytes) -> None:
        self.asked = asked
        self.root = root
        self.names: list[bytes] = []
        self.directories: list[bytes] = []
        self.links: dict[bytes, bytes | None] = {}
        self.link_targets: dict[bytes, bytes] = {}
        self.unseen: dict[bytes, str] = {}
        self.fault = ""

    def note_unseen(self, name: bytes, error: OSError) -> None:
        self.unseen[name] = reason_of(error)
        self.note_fault(f"{os.fsdecode(name)!r} in it: {reason_of(error)}")

    def note_fault(self, fault: str) -> None:
        self.fault = self.fault or fault

    @property
    def files(self) -> list[bytes]:
        """Real paths to cache; none where the directory cannot be mirrored anyway."""
        if self.fault:
            return []
        return [*(self.root + b"/" + name for name in self.names), *self.link_targets.values()]


def get_everything(request: Request) -> Iterator[Answer]:
    """As ``get_files``, for files and directories alike."""
    items = [_list_if_directory(path) for path in request.paths]
    files = [file for item in items for file in _files_of(item)]
    trees = {file: item.root for item in items if isinstance(item, Listing) for file in item.files}
    answers = get_files(request.replace(paths=files), trees)
    for item in items:
        found = [next(answers) for _ in _files_of(item)]
        if isinstance(item, Listing):
            yield _answer_directory(request.connections, item, found)
        else:
            yield item if isinstance(item, Answer) else found[0]


def _files_of(item: bytes | Listing | Answer) -> list[bytes]:
    if isinstance(item, Listing):
        return item.files
    return [item] if isinstance(item, bytes) else []


def _list_if_directory(asked: bytes) -> bytes | Listing | Answer:
    """Return a file's path unchanged, a directory's listing, or the answer for an unreadable
    one."""
    if not is_directory(asked):
        return asked
    try:
        return list_directory(asked)
    except SourceUnreadable as error:
        return Answer(asked, real_path_of(asked), usable=False, reason=str(error))


def _answer_directory(
    connections: Connections, listing: Listing, files: list[Answer]
) -> DirectoryAnswer:
    """Complete the mirror of a directory whose files have been requested, or fall back."""
    made: list[bytes] = []
    try:
        path = mirror(connections, listing, files, made)
    except NotMirrored as error:
        answer = DirectoryAnswer(
            listing.asked, listing.root, reason=str(error), reason_code=error.reason_code
        )
        reported(connections, answer)
    else:
        answer = DirectoryAnswer(
            listing.asked,
            path,
            cached=True,
            hit=all(file.hit for file in files),
            size_bytes=sum(file.size_bytes for file in files),
            from_peers_bytes=sum(file.from_peers_bytes for file in files),
            from_file_server_bytes=sum(file.from_file_server_bytes for file in files),
        )
    answer.files = files
    answer.made = made
    return answer


# --- the source ----------------------------------------------------------------------------------


def list_directory(asked: bytes) -> Listing:
    """Walk the source without following links. Raises SourceUnreadable for ``asked`` itself."""
    current_names().revalidate(asked)
    try:
        listing = Listing(asked, os.path.realpath(asked))
        waiting = _list_one(listing, b"")
    except OSError as error:
        raise SourceUnreadable(reason_of(error)) from error
    while waiting:
        name = waiting.pop()
        try:
            waiting += _list_one(listing, name)
        except OSError as error:
            listing.note_unseen(name, error)
    if not listing.names and not listing.link_targets:
        listing.note_fault("it has no files")
    return listing


def _list_one(listing: Listing, name: bytes) -> list[bytes]:
    """Add the entries of one directory to the listing, and return its subdirectories."""
    directories = []
    prefix = name + b"/" if name else b""
    with os.scandir(os.path.join(listing.root, name)) as entries:
        for entry in entries:
            if is_transient(entry.name):
                continue
            below = prefix + entry.name
            if entry.is_symlink():
                _note_link(listing, below)
            elif entry.is_dir():
                directories.append(below)
            elif entry.is_file():
                listing.names.append(below)
    listing.directories += directories
    return directories


def _note_link(listing: Listing, name: bytes) -> None:
    """Record what a symbolic link becomes in the copy, according to where it leads."""
    path = os.path.join(listing.root, name)
    target = real_path_of(path)
    try:
        mode = os.stat(target).st_mode
    except OSError as error:
        if error.errno not in LEADS_NOWHERE:  # a dangling link is skipped
            listing.note_unseen(name, error)
        return
    inside = target == listing.root or is_below(target, listing.root)
    if stat.S_ISREG(mode) and not inside:
        listing.links[name] = None
        listing.link_targets[name] = target
    elif stat.S_ISREG(mode) or (stat.S_ISDIR(mode) and inside):
        listing.links[name] = os.path.relpath(target, os.path.dirname(path))
    elif stat.S_ISDIR(mode):
        listing.note_fault(f"{os.fsdecode(name)!r} in it leads to a directory elsewhere")
    else:
        listing.links[name] = target  # a device such as /dev/null is equal on all nodes


# --- the copy ------------------------------------------------------------------------------------


def mirror(
    connections: Connections, listing: Listing, answers: list[Answer], made: list[bytes]
) -> bytes:
    """Complete the cached directory and return its path. Raises NotMirrored.

    ``answers``: those for ``listing.files``. New entries are appended to ``made``, even on failure.
    """
    if listing.fault:
        raise NotMirrored(listing.fault, reason_code=ReasonCode.UNCACHEABLE)
    for answer in answers:
        if not answer.cached:
            raise NotMirrored(
                f"{answer.asked!r}: {answer.reason}",
                reason_code=answer.reason_code or ReasonCode.UNCACHEABLE,
            )

    copies = [os.fsencode(answer.path) for answer in answers]
    root = _root_of_copies(listing, copies)
    targets = dict(zip(listing.link_targets, copies[len(listing.names) :], strict=True))
    links = {name: text or targets[name] for name, text in listing.links.items()}
    try:
        _make_directory(root, made)
        stale_files, stale_directories = _compare(root, listing)
        for name in reversed(stale_directories):  # children first
            _remove_if_empty(os.path.join(root, name))
        if stale_files:  # afterwards, since the daemon removes a directory with its last file
            _take_out(connections, listing, root, stale_files)
        _make_directory(root, made)  # the daemon may just have removed it
        for name in listing.directories:
            _make_directory(os.path.join(root, name), made)
        for name, text in links.items():
            _put_link(os.path.join(root, name), text, made)
    except OSError as error:
        raise NotMirrored(f"its copy cannot be completed: {reason_of(error)}") from error
    return root


def _root_of_copies(listing: Listing, copies: list[bytes]) -> bytes:
    """Derive the cached directory's path from the copies of its files. Raises NotMirrored."""
    prefixes = []
    for real_path, copy in zip(listing.files, copies, strict=True):
        if not copy.endswith(real_path):
            raise NotMirrored(f"the copy of {os.fsdecode(real_path)!r} has another path")
        prefixes.append(copy[: -len(real_path)])
    if len(set(prefixes[: len(listing.names)])) > 1:  # links may lead to other disks
        raise NotMirrored("the copies are on several disks")
    return prefixes[0] + listing.root


def _make_directory(path: bytes, made: list[bytes]) -> None:
    """Make a directory and those above it, where they are not there yet. Raises OSError."""
    # Nothing may be written through a link to a neighbour's original.
    for directory in reversed(list(with_ancestors(path))):
        if os.path.islink(directory) and os.lstat(directory).st_mtime_ns == LINK_MTIME_NS:
            os.unlink(directory)
    missing = []
    while not os.path.isdir(path):
        missing.append(path)
        path = os.path.dirname(path)
    for directory in reversed(missing):
        os.makedirs(directory, exist_ok=True)
        made.append(directory)


def _put_link(path: bytes, text: bytes, made: list[bytes]) -> None:
    """Make a symbolic link, in place of another one, or of empty directories, if need be.

    Raises OSError.
    """
    new = False
    try:
        if os.readlink(path) == text:
            return
    except FileNotFoundError:
        new = True
    except OSError as error:
        if error.errno != errno.EINVAL:  # EINVAL: the entry is not a link
            raise
        for directory, _, _ in os.walk(path, topdown=False):
            with suppress(FileNotFoundError):
                os.rmdir(directory)
    replace_link(path, text)
    if new:
        made.append(path)


def _remove_if_empty(path: bytes) -> None:
    """Remove a directory that was deleted from the source. Raises OSError."""
    try:
        os.rmdir(path)
    except OSError as error:
        if error.errno not in LEFT_TO_OTHERS:
            raise


def _compare(root: bytes, listing: Listing) -> tuple[list[bytes], list[bytes]]:
    """Return the names of the files and directories that only the copy has.

    Removes links that were deleted from the source; other clients may do so concurrently. Raises
    NotMirrored if a file is missing, OSError.
    """
    missing, former, emptied, waiting = set(listing.names), [], [], [b""]
    directories = set(listing.directories)
    while waiting:
        within = waiting.pop()
        prefix = within + b"/" if within else b""
        with suppress(FileNotFoundError), os.scandir(os.path.join(root, within)) as entries:
            for entry in entries:
                name = prefix + entry.name
                if name in missing:
                    missing.remove(name)
                elif entry.is_dir(follow_symlinks=False):
                    waiting.append(name)
                    if name not in directories:
                        emptied.append(name)
                elif not entry.is_symlink():
                    former.append(name)
                elif name not in listing.links and not entry.name.startswith(LINK_PREFIX.encode()):
                    with suppress(FileNotFoundError):
                        os.unlink(entry.path)
    if missing:
        raise NotMirrored(f"the copy of {os.fsdecode(min(missing))!r} has gone")
    return former, emptied


def _take_out(connections: Connections, listing: Listing, root: bytes, former: list[bytes]) -> None:
    """Remove the copies of deleted sources, so that jobs do not read them. Raises NotMirrored,
    OSError."""
    with IMPORTING:
        from swarmcache.client.connection.cache_client import ask
        from swarmcache.protocol.local import Outcome, Rm

    for name in former:
        path = os.path.join(listing.root, name)
        try:
            mode = os.lstat(path).st_mode
        except OSError as error:
            if error.errno in LEADS_NOWHERE:
                continue
            raise
        if stat.S_ISREG(mode) and os.path.realpath(path) == path:  # unless it is behind a link now
            reason = f"{os.fsdecode(name)!r} was created during the call"
            raise NotMirrored(reason, reason_code=ReasonCode.SOURCE_CHANGED)

    copies = [os.path.join(root, name) for name in former]
    try:
        outcomes = list(ask(connections, Rm(copies, spare_held=True)))
    except (DaemonUnavailable, DaemonRefused, BadMessage) as error:
        raise NotMirrored(f"deleted files could not be removed from the copy: {error}") from error
    failed = [outcome for outcome in outcomes if isinstance(outcome, Outcome) and not outcome.done]
    if failed and any(map(os.path.lexists, copies)):  # otherwise another client removed them
        shown, note = os.fsdecode(failed[0].path), failed[0].note
        raise NotMirrored(f"{shown!r} is in its copy only, and 'swarmcache rm' of it fails: {note}")
