"""One ``get``, as it passes through the stages of ``route.py``.

Imported on every cache hit: see ``local_socket.py``.
"""

from __future__ import annotations

import os
import time

from swarmcache.engine.client.answers import Answer, NewCopy, NoCopy, Progress, removed_indexes_note
from swarmcache.engine.client.files.exchanges import Exchanges, reported
from swarmcache.engine.client.files.source import Relayed
from swarmcache.engine.client.names import absolute
from swarmcache.engine.client.threads import (
    CLEANUP_S,
    GRACE_S,
    CallState,
    TimedOut,
    deadline_s,
    stream,
    time_left_s,
)
from swarmcache.errors import ReasonCode
from swarmcache.system.lazy_imports import IMPORTING
from swarmcache.values.locations import DATA_VARIABLE

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

    from swarmcache.directories.views.client.follower import Follower
    from swarmcache.engine.client.answers import OnProgress
    from swarmcache.engine.client.call_hold import CallHold
    from swarmcache.engine.client.directory_options import DirectoryOptions
    from swarmcache.engine.client.files.renewal import Failure
    from swarmcache.engine.client.files.siblings import Siblings, Sidecars
    from swarmcache.engine.client.local_socket import Connections

    Stage = Callable[["Request"], Iterator[Answer]]  # gives one answer per path, in order


class Request:
    """The paths of a ``get`` and its options, which ``replace`` sets. Its time runs from now."""

    options: DirectoryOptions | None = None
    bundle: bool | None = False  # whether the paths are bundles; None decides by their names
    all_or_nothing = False  # for each bundle
    real_paths = False  # a link in a bundle is answered under its target's name, as ``cf`` does
    at_once = False  # the caller has no use for an answer before it has all
    hold: CallHold | None = None  # keeps the copies until the call returns
    began_ns: int | None = None  # see ``Exchanges``
    spare_s = 0.0  # a stage that hangs is abandoned so much earlier

    def __init__(
        self,
        connections: Connections,
        paths: list[bytes],
        timeout_s: float | None = None,
        on_progress: OnProgress = None,
    ) -> None:
        self.connections = connections
        self.paths = paths
        self.end_s = deadline_s(timeout_s)
        self.on_progress = on_progress

    def replace(self, **changes: object) -> Request:
        """Like ``dataclasses.replace``, whose import would slow down a hit."""
        assert all(hasattr(self, name) for name in changes), changes
        other = Request(self.connections, self.paths)
        vars(other).update(vars(self), **changes)
        return other

    def part(self, indexes: Sequence[int]) -> Request:
        """A request for the paths at ``indexes``. Its progress has this request's indexes."""
        part, report = self.replace(paths=[self.paths[i] for i in indexes]), self.on_progress
        if report is None or len(indexes) in (0, len(self.paths)):
            return part
        with IMPORTING:
            from copy import copy

        def renumber(progress: Progress) -> None:
            progress = copy(progress)
            # A bundle's files are numbered beyond the paths. They stay distinct.
            rounds, position = divmod(progress.index, len(indexes))
            progress.index = rounds * len(self.paths) + indexes[position]
            report(progress)

        return part.replace(on_progress=renumber)

    def left_s(self) -> float | None:
        """The timeout for the daemon."""
        return time_left_s(self.end_s)

    def call_timeout_s(self) -> float | None:
        """The timeout for a call's thread.

        It is negative after the deadline, so that a later stage does not restart the grace period
        (``GRACE_S`` in ``threads.py``).
        """
        return None if self.end_s is None else self.end_s - self.spare_s - time.monotonic()

    def exchanges(self, *, streamed: bool = False, defers: bool = False) -> Exchanges:
        """Prepare the conversations with the daemon that request each path as a file.

        With ``defers``, the answers must pass through a ``SiblingCheck``.
        """
        hold = None if streamed else self.hold
        arguments = (self.connections, self.paths, self.left_s(), self.on_progress)
        return Exchanges(
            *arguments, streamed=streamed, hold=hold, began_ns=self.began_ns, defers=defers
        )


class SiblingCheck:
    """The last stage of a request: checks the siblings of each new copy (``files/siblings.py``).

    Within ``run --data``, it also updates that job's files (``views/client/follower.py``).

    A directory is checked once for each kind of new copy. ``selected``: answers whose
    copies have just been compared with their sources, such as those of a selection.
    ``kind``: makes the check of the siblings, if the sources are no files.
    """

    def __init__(
        self,
        request: Request,
        selected: Collection[Answer] = (),
        kind: Callable[..., Siblings] | None = None,
    ) -> None:
        self._request = request
        self._kind = kind
        self._selected = selected
        self._current: set[bytes] = set()
        self._checked: set[tuple[str, bool, bool]] = set()
        self._follower: Follower | None = None
        self._sidecars: Sidecars | None = None
        self._requested: set[bytes] = set()
        self._unrenewed: dict[str, Failure] = {}  # by directory

    def run(self, answers: Iterable[Answer]) -> Iterator[Answer]:
        """Yield each answer once its siblings are current, and else a fallback."""
        for found in answers:
            answer = self._check(found) if isinstance(found, NewCopy) else found
            removed_indexes = answer.removed_indexes
            if self._unrenewed and (failure := self._failure_affecting(answer)):
                answer = self._fall_back(answer, failure.answer)
            elif answer.cached and DATA_VARIABLE in os.environ:
                self._follow(answer)
            if removed_indexes:
                note = removed_indexes_note(removed_indexes)
                answer.reason = "; ".join(filter(None, (answer.reason, note)))
            yield answer

    def _failure_affecting(self, answer: Answer) -> Failure | None:
        failure = self._unrenewed.get(os.path.dirname(answer))
        return failure if failure is not None and failure.affects(answer) else None

    def _fall_back(self, answer: Answer, failure: Answer) -> Answer:
        asked, code = os.fsencode(answer.asked), failure.reason_code or ReasonCode.SOURCE_CHANGED
        reason = f"the copy of {failure.asked!r} beside it is outdated: {failure.reason}"
        original = Answer(asked, absolute(asked), reason=reason, reason_code=code)
        return reported(self._request.connections, original)

    def _follow(self, answer: Answer) -> None:
        with IMPORTING:
            from swarmcache.directories.views.client.follower import Follower

        if self._follower is None:
            link_directory = os.fsencode(os.environ[DATA_VARIABLE])
            self._follower = Follower(link_directory, self._request.connections)
        self._follower.follow(answer, self._get_at_once)

    def _get_at_once(self, path: bytes) -> list[Answer]:
        """Request a file, and let it replace any former version."""
        return list(self._request.replace(paths=[path], on_progress=None).exchanges().run())

    def _select(self, paths: list[bytes]) -> Iterable[Answer]:
        """Cache the present versions of small files as a selection."""
        with IMPORTING:
            from swarmcache.directories.client.selections import get_selections
            from swarmcache.engine.client.directory_options import DirectoryOptions

        options = DirectoryOptions(max_stale_s=0.0)
        request = self._request.replace(paths=paths, on_progress=None, options=options)
        return get_selections(request, files_min=1).values()

    def _check(self, new: NewCopy) -> Answer:
        """Renew the siblings of a new copy, and then put a deferred one in place."""
        with IMPORTING:
            from swarmcache.engine.client.files.siblings import Siblings, Sidecars

        if self._sidecars is None:
            self._sidecars = Sidecars()
            self._current = {answer.copy_path for answer in self._selected}
            self._requested = set(self._request.paths)
        kind = self._kind or Siblings
        siblings = kind(self._request.connections, new, self._current, self._request.end_s)
        is_file = self._kind is None
        if is_file:
            siblings.check_sidecars(self._sidecars, self._requested)

        key = (os.path.dirname(new), new.replaced, new.in_selection)
        if key not in self._checked:
            self._checked.add(key)
            if is_file:
                siblings.complete_directory()
                siblings.restore_corrupt()
            siblings.check()

        if failure := siblings.renew(self._select):
            directory = os.path.dirname(new)
            self._unrenewed[directory] = min(
                failure, self._unrenewed.get(directory, failure), key=lambda each: each.since_ns
            )

        may_link = new.deferred and self._failure_affecting(new) is None
        return self._link(new) if may_link else new

    def _link(self, new: NewCopy) -> Answer:
        """Put a deferred copy in place. The answer keeps the figures of its transfer."""
        new.deferred = False
        if new.copy_path in self._current:  # it was renewed as the sibling of another
            return new

        (linked,) = self._get_at_once(os.fsencode(new.asked))
        if linked.cached:
            linked.hit &= new.hit
            linked.replaced = True
            linked.removed_indexes += new.removed_indexes
            linked.reason = linked.reason or new.reason
            linked.from_peers_bytes += new.from_peers_bytes
            linked.from_file_server_bytes += new.from_file_server_bytes

        is_on_other_disk = os.path.dirname(linked) != os.path.dirname(new)
        return self._check(linked) if is_on_other_disk and isinstance(linked, NewCopy) else linked


class Held:
    """A context manager that gives a request the hold of its call, unless it has one already.

    A single path needs no hold, since its call fetches nothing after it. ``expands``: a path may
    stand for several, as a bundle or an environment does.
    """

    def __init__(self, request: Request, *, expands: bool = False) -> None:
        self._request = request
        self._has_several = expands or len(request.paths) > 1
        self._own: CallHold | None = None

    def __enter__(self) -> Request:
        if self._request.hold is not None or not self._has_several:
            return self._request
        with IMPORTING:
            from swarmcache.engine.client.call_hold import CallHold

        self._own = CallHold(self._request.connections)
        return self._request.replace(hold=self._own)

    def __exit__(self, *_: object) -> None:
        if self._own is not None:
            self._own.end()


def holding(request: Request, stage: Stage) -> Iterator[Answer]:
    """Run a stage, and keep its copies from being evicted until the last answer has been taken."""
    with Held(request) as held:
        yield from stage(held)


def get_files(request: Request) -> Iterator[Answer]:
    """Request each path as a file, for a ``SiblingCheck``."""
    return in_time(request, lambda each: each.exchanges(defers=True).run())


def in_time(request: Request, stage: Stage) -> Iterator[Answer]:
    """Run a stage until the timeout. Late paths get their originals."""
    connections = request.connections
    return until_timeout(
        request,
        stage,
        lambda paths, error: originals(connections, paths, error),
        on_slow=connections.report_slow_file_server,
    )


def until_timeout(
    request: Request,
    stage: Stage,
    answer_late: Callable[[Sequence[bytes], TimedOut], Iterable[Answer]],
    *,
    on_slow: Callable[[], None] | None = None,
) -> Iterator[Answer]:
    """Yield a stage's answers from a thread, and at the timeout ``answer_late``'s for the rest."""
    done = 0
    answers = stream(
        lambda report: stage(request.replace(on_progress=report)),
        request.paths,
        request.call_timeout_s(),
        request.on_progress,
        on_slow=on_slow,
    )
    try:
        for answer in answers:
            done += 1
            yield answer
    except TimedOut as error:
        yield from answer_late(request.paths[done:], error)
    finally:
        answers.close()


def originals(connections: Connections, paths: Sequence[bytes], error: TimedOut) -> list[Answer]:
    """Fall back to these paths, unresolved, and have the daemon count that.

    Raises NotCached for a URL, which has no original.
    """
    for path in paths:
        if isinstance(path, Relayed):
            NoCopy.of(path, error).check()

    def report(_: object) -> tuple[()]:
        connections.report_fallbacks([error.reason_code] * len(paths))
        return ()

    # In a thread, because the settings that name the socket may be on the hung mount too.
    try:  # noqa: SIM105 (a hit does not import contextlib)
        list(CallState().results(report, -GRACE_S, None, CLEANUP_S))
    except TimedOut:
        pass
    return [
        Answer(path, absolute(path), reason=str(error), reason_code=error.reason_code)
        for path in paths
    ]
