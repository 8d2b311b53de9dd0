"""``get`` for bundles: cache the members and write a list of their copies.

The list has one line per line of the bundle, in the same order: the member's copy, or its original
path if it could not be cached. Comments and blank lines are kept. If no member was cached, the
result is the bundle itself.

In all-or-nothing mode, either every member is cached or the cache is left as it was. Free space is
checked before the first download, and new copies are removed again if a member fails.
"""

from __future__ import annotations

import os
from contextlib import ExitStack, suppress
from itertools import islice

from swarmcache.base.lazy_imports import IMPORTING
from swarmcache.client.answers import Answer, MountedAnswer
from swarmcache.client.bundles import NoBundle, is_member, read_lines_if_bundle, write_result
from swarmcache.client.calls.threads import GRACE_S
from swarmcache.client.connection.local_socket import Connections, reason_of
from swarmcache.client.files.exchanges import reported
from swarmcache.client.files.source import lexists, open_source, real_path_of, requested_path
from swarmcache.client.mirror import DirectoryAnswer
from swarmcache.errors import ReasonCode, SourceUnreadable, SwarmcacheError

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from swarmcache.client.request import Request, Stage

REPORTED_MAX = 10  # uncached members that are reported by name, per bundle
# Members on a hung mount are given up so much before the call is, to leave time to write the list.
_WRITING_S = GRACE_S / 2


class BundleAnswer(Answer):
    """The result for one bundle.

    ``cached`` means that every member is cached. ``path`` is the list of copies if at least one is,
    otherwise the bundle itself. ``members`` has the result for each distinct member, in order.
    """

    __slots__ = ("members",)

    members: list[Answer]

    def complaints(self) -> list[str]:
        missing = [member for member in self.members if not member.cached]
        lines = [f"cannot cache bundle content: {each.path!r}: {each.reason}" for each in missing]
        lines += [line for each in self.members if each.cached for line in each.complaints()]
        if len(lines) > REPORTED_MAX:
            lines[REPORTED_MAX:] = [f"and {len(lines) - REPORTED_MAX} more files of {self.asked!r}"]
        return [*lines, f"{self.asked!r}: {self.reason}"] if self.reason else lines


class Bundle:
    """A parsed bundle. ``lines`` are absolute paths, comments or blank.

    ``error_text`` is the reason why none of its members is to be cached, or empty.
    ``reason_code`` classifies it, unless the fallback of a member is the cause and was counted.
    """

    def __init__(self, asked: bytes, lines: list[bytes]) -> None:
        self.asked = asked
        self.lines = lines
        self.error_text = ""
        self.reason_code = ""

    @property
    def members(self) -> list[bytes]:
        """The distinct paths to cache."""
        return [] if self.error_text else list(dict.fromkeys(filter(is_member, self.lines)))


def get_with_bundles(request: Request, stage: Stage) -> Iterator[Answer]:
    """Expand the bundles, run ``stage`` on all paths, and give each bundle a ``BundleAnswer``."""
    connections, all_or_nothing = request.connections, request.all_or_nothing
    items = [_read(connections, path, request.bundle) for path in request.paths]
    for item in items:
        if request.real_paths and isinstance(item, Bundle):
            item.lines = [_resolved(line) for line in item.lines]
        if all_or_nothing and isinstance(item, Bundle):
            item.error_text, item.reason_code = _precheck(connections, item)

    paths = [path for item in items for path in _paths_of(item)]
    members = request.replace(paths=paths, bundle=False, spare_s=_WRITING_S)
    members.per_file = all_or_nothing  # a rollback must know which files were there before
    answers = stage(members)

    returned: set[bytes] = set()  # copies in earlier results, which a rollback must keep
    for item in items:
        found = [next(answers) for _ in _paths_of(item)]
        new = _new_copies(found) if all_or_nothing else []
        if not isinstance(item, Bundle):
            returned.update(new)
            yield item if isinstance(item, Answer) else found[0]
            continue

        usable = [_unless_multiline(_unless_evicted(answer)) for answer in found]
        # These members were cached, but have just become fallbacks, which the daemon counts.
        lost = [
            after
            for before, after in zip(found, usable, strict=True)
            if before.cached > after.cached
        ]
        connections.report_fallbacks([answer.reason_code for answer in lost])

        if all_or_nothing and not all(answer.cached for answer in usable):
            item.error_text = "not all of its files can be cached"
            if not any(answer.reason_code for answer in usable):  # a member is missing
                item.reason_code = ReasonCode.UNCACHEABLE
            _remove_links(found)
            _remove_copies(connections, [copy for copy in new if copy not in returned])
        else:
            returned.update(new)
        yield _answer(connections, item, usable)


def _resolved(line: bytes) -> bytes:
    """Replace a line that names a symbolic link with its real path, if that fits on one line."""
    is_link = is_member(line) and lexists(line) and os.path.islink(line)
    real_path = real_path_of(line) if is_link else line
    return line if b"\n" in real_path else real_path


def _paths_of(item: bytes | Bundle | Answer) -> list[bytes]:
    if isinstance(item, Bundle):
        return item.members
    return [item] if isinstance(item, bytes) else []


def _read(connections: Connections, path: bytes, bundle: bool | None) -> bytes | Bundle | Answer:
    """Return a parsed bundle, the path of a file or directory, or the result for a read error."""
    try:
        lines = read_lines_if_bundle(path, bundle)
    except SourceUnreadable as error:
        return Answer(path, requested_path(path), usable=False, reason=str(error))
    except NoBundle as error:
        code = ReasonCode.UNCACHEABLE
        return reported(
            connections,
            Answer(path, requested_path(path), reason=str(error), reason_code=code),
        )
    return path if lines is None else Bundle(path, lines)


def _unless_evicted(answer: Answer) -> Answer:
    """Fall back to the original path if a later member of the bundle has evicted the copy.

    That takes a bundle as large as the cache, and a download longer than ``cache.min_age``.
    """
    if not answer.cached or os.path.exists(answer.path):
        return answer
    asked = os.fsencode(answer.asked)
    reason = "its copy was evicted by later files"
    return Answer(asked, requested_path(asked), reason=reason, reason_code=ReasonCode.NO_SPACE)


def _unless_multiline(answer: Answer) -> Answer:
    """Fall back to the listed path if it is a symlink to a name that contains a newline."""
    if "\n" not in answer.path:
        return answer
    asked = os.fsencode(answer.asked)
    reason, code = "it resolves to a name with a newline", ReasonCode.UNCACHEABLE
    return Answer(asked, asked, usable=answer.usable, reason=reason, reason_code=code)


def _answer(connections: Connections, bundle: Bundle, answers: list[Answer]) -> BundleAnswer:
    """Write the list of copies, or fall back to the bundle itself."""
    original = requested_path(bundle.asked)
    cached = [answer for answer in answers if answer.cached]
    path, error_text = original, bundle.error_text
    if not error_text and not cached:
        error_text = "none of its files is cached" if answers else "it lists no files"

    cached_here = [answer for answer in cached if not isinstance(answer, MountedAnswer)]
    if not error_text and cached_here:
        found = dict(zip(bundle.members, answers, strict=True))
        lines = [os.fsencode(found[line].path) if line in found else line for line in bundle.lines]
        try:
            path = write_result(_directory_of(cached_here), os.path.basename(original), lines)
        except OSError as error:
            error_text = f"the list of its copies cannot be written: {reason_of(error)}"
            bundle.reason_code = ReasonCode.COPY_UNUSABLE
    if bundle.reason_code:
        connections.report_fallbacks([bundle.reason_code])

    answer = BundleAnswer(
        bundle.asked,
        path,
        cached=not error_text and len(cached) == len(answers),
        hit=all(answer.hit for answer in answers),
        reason=f"{error_text}; using the original list" if error_text else "",
        reason_code=bundle.reason_code,
        size_bytes=sum(answer.size_bytes for answer in answers),
        from_peers_bytes=sum(answer.from_peers_bytes for answer in answers),
        from_file_server_bytes=sum(answer.from_file_server_bytes for answer in answers),
    )
    answer.members = answers
    return answer


def _directory_of(cached: Sequence[Answer]) -> bytes:
    """Derive the user's directory in the cache from the path of a copy. Raises OSError."""
    for answer in cached:
        copy, real_path = answer.copy_path, real_path_of(os.fsencode(answer.asked))
        if copy.endswith(real_path):
            return copy.removesuffix(real_path)
    raise OSError(0, "no copy is at its expected path")


# --- all or nothing ------------------------------------------------------------------------------


def _precheck(connections: Connections, bundle: Bundle) -> tuple[str, str]:
    """Check before downloading that all members can be cached.

    Return the obstacle and its reason code, or empty strings.
    """
    with IMPORTING:
        from swarmcache.client.locate import files_of, room_for
        from swarmcache.protocol.local import LOCATIONS_FILES_MAX

    errors: list[str] = []

    def note(path: bytes, reason: str) -> None:
        errors.append(f"{os.fsdecode(path)!r} in it: {reason}")

    files = [file for member in bundle.members for file in files_of(member, False, note)]
    if errors:
        return errors[0], ReasonCode.UNCACHEABLE

    rest = iter(dict.fromkeys(files))
    needed_bytes = room_bytes = 0
    while batch := list(islice(rest, LOCATIONS_FILES_MAX)):
        with ExitStack() as stack:
            sources = []
            for path in batch:
                try:
                    sources.append(open_source(path))
                except SourceUnreadable as error:
                    return f"{os.fsdecode(path)!r} in it: {error}", error.reason_code
                stack.callback(sources[-1].close)
            try:
                room = room_for(connections, [source.fd for source in sources])
            except SwarmcacheError as error:
                return str(error), error.reason_code
        needed_bytes += room.needed_bytes
        room_bytes = room.room_bytes

    if needed_bytes > room_bytes:
        with IMPORTING:
            from swarmcache.base.units import rounded_size

        obstacle = (
            f"its files need {rounded_size(needed_bytes)}, but at most {rounded_size(room_bytes)}"
            " can be freed: omit --all-or-nothing, or raise cache.max_usage"
        )
        return obstacle, ReasonCode.NO_SPACE
    return "", ""


def _new_copies(answers: Iterable[Answer]) -> list[bytes]:
    """Return the newly created copies. Directories are expanded to files, because some of those may
    have been cached before and be in use by other jobs."""
    files: list[Answer] = []
    for answer in answers:
        files += answer.files if isinstance(answer, DirectoryAnswer) else [answer]
    return [file.copy_path for file in files if file.cached and not file.hit]


def _remove_links(answers: Iterable[Answer]) -> None:
    """Remove the symlinks and directories that the client created for these results.

    Call this before ``_remove_copies``: the daemon removes its own directories with the last copy.
    """
    made: list[bytes] = []
    for answer in answers:
        if isinstance(answer, DirectoryAnswer):
            made += answer.made
        elif answer.cached and not answer.hit and os.fsencode(answer) != answer.copy_path:
            made.append(os.fsencode(answer))  # an alias
    for path in reversed(made):
        with suppress(OSError):  # already removed, or the directory is in use
            if os.path.islink(path):
                os.unlink(path)
            else:
                os.rmdir(path)


def _remove_copies(connections: Connections, copies: list[bytes]) -> None:
    """Remove these copies of the user from the cache."""
    with IMPORTING:
        from swarmcache.client.connection.cache_client import ask
        from swarmcache.protocol.local import Rm

    with suppress(SwarmcacheError):  # best effort: the daemon may have exited
        for _ in ask(connections, Rm(copies, spare_held=True)) if copies else ():
            pass
