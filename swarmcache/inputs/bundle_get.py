"""``get`` for bundles: cache the members and write a list of their copies.

The list has one line per line of the bundle, in the same order: the member's copy, or its original
path if it could not be cached. Comments and blank lines are kept. If no member was cached, the
result is the bundle itself.

For ``--all-or-nothing``, see ``all_or_nothing.py``.
"""

from __future__ import annotations

import os
from functools import partial

from swarmcache.engine.client.answers import Answer, MountedAnswer
from swarmcache.engine.client.bundles import (
    NoBundle,
    is_listed_path,
    read_lines_if_bundle,
    write_result,
)
from swarmcache.engine.client.files.exchanges import reported
from swarmcache.engine.client.files.source import lexists, real_path_of, requested_path
from swarmcache.engine.client.local_socket import Connections, reason_of
from swarmcache.engine.client.request import Held
from swarmcache.engine.client.threads import GRACE_S, enter_directories_of, side_by_side
from swarmcache.errors import ReasonCode, SourceUnreadable
from swarmcache.system.copies import user_directory_of
from swarmcache.system.lazy_imports import IMPORTING

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from swarmcache.engine.client.request import Request, Stage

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
        refused = [each for each in missing if each.reason_code == ReasonCode.PROTOCOL_MISMATCH]
        lines = refused[0].complaints() if refused else []
        lines += [
            f"cannot cache bundle content: {each.path!r}: {each.reason}"
            for each in missing
            if each.reason_code != ReasonCode.PROTOCOL_MISMATCH
        ]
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
        return [] if self.error_text else list(dict.fromkeys(filter(is_listed_path, self.lines)))


_Item = bytes | Bundle | Answer  # a path, a bundle, or the answer for a bundle that is unreadable
_Result = tuple[_Item, list[Answer]]


def get_with_bundles(request: Request, stage: Stage) -> Iterator[Answer]:
    """Expand the bundles, run ``stage`` on all paths, and give each bundle a ``BundleAnswer``."""
    items = side_by_side(partial(_read, request.connections, bundle=request.bundle), request.paths)
    for item in items:
        if request.real_paths and isinstance(item, Bundle):
            enter_directories_of(item.members)
            item.lines = side_by_side(_resolved, item.lines)

    get = _get_all_or_nothing if request.all_or_nothing else _get_members
    connections = request.connections
    with Held(request, expands=True) as held:
        for item, found in get(held, items, stage):
            yield _answer(connections, item, found) if isinstance(item, Bundle) else found[0]


def _get_members(request: Request, items: list[_Item], stage: Stage) -> Iterator[_Result]:
    """Yield each item with its answer, or a bundle with those of its members."""
    paths = [path for item in items for path in _paths_of(item)]
    answers = stage(request.replace(paths=paths, bundle=False, spare_s=_WRITING_S))
    for item in items:
        found = [next(answers) for _ in _paths_of(item)]
        if not isinstance(item, Bundle):
            yield item, [item] if isinstance(item, Answer) else found
            continue

        usable = [_unless_multiline(_unless_evicted(answer)) for answer in found]
        # These members were cached, but have just become fallbacks, which the daemon counts.
        lost = [
            after
            for before, after in zip(found, usable, strict=True)
            if before.cached > after.cached
        ]
        request.connections.report_fallbacks([answer.reason_code for answer in lost])
        yield item, usable


def _get_all_or_nothing(request: Request, items: list[_Item], stage: Stage) -> Iterator[_Result]:
    """Like ``_get_members``, but give up a bundle unless each of its members is cached."""
    with IMPORTING:
        from swarmcache.inputs.all_or_nothing import Rollback, find_obstacle

    bundles = [item for item in items if isinstance(item, Bundle)]
    for bundle in bundles:
        bundle.error_text, bundle.reason_code = find_obstacle(request.connections, bundle.members)
    rollback = Rollback(request.connections, (path for each in bundles for path in each.members))

    results = list(_get_members(request, items, stage))
    given_up: list[Answer] = []
    returned: list[Answer] = []
    for item, found in results:
        if isinstance(item, Bundle) and not all(answer.cached for answer in found):
            item.error_text = "not all of its files can be cached"
            if not any(answer.reason_code for answer in found):  # a member is missing
                item.reason_code = ReasonCode.UNCACHEABLE
            given_up += found
        else:
            returned += found

    if given_up and request.hold is not None:  # the rollback spares copies that are held
        request.hold.end()
    rollback.run(given_up, returned)
    return iter(results)


def _resolved(line: bytes) -> bytes:
    """Replace a line that names a symbolic link with its real path, if that fits on one line."""
    is_link = is_listed_path(line) and lexists(line) and os.path.islink(line)
    real_path = real_path_of(line) if is_link else line
    return line if b"\n" in real_path else real_path


def _paths_of(item: _Item) -> list[bytes]:
    if isinstance(item, Bundle):
        return item.members
    return [item] if isinstance(item, bytes) else []


def _read(connections: Connections, path: bytes, bundle: bool | None) -> _Item:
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

    The call's hold prevents that, but a restart of the daemon ends it.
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
            # The bundle may list a copy, which is its own real path.
            return copy.removesuffix(real_path) or user_directory_of(copy)
    raise OSError(0, "no copy is at its expected path")
