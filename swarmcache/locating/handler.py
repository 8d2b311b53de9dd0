"""Handles ``locate`` and ``path``, and the query for free space.

As with ``get``, open file descriptors prove which files a user may read, and the user learns
nothing about others. ``logic/holder_survey.py`` decides which nodes to query and for
how long.

Invariant: all of the client's file descriptors are closed before the first query is sent.
"""

from __future__ import annotations

import asyncio
import logging
import os
from asyncio import Semaphore
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import TypeVar

from msgspec import Struct

from swarmcache.chunks import FileVersion
from swarmcache.directories.logic.site import SITE_UID
from swarmcache.engine.daemon.context import Context
from swarmcache.engine.daemon.local.dispatch import cancel_on_disconnect
from swarmcache.engine.daemon.local.ipc import LocalConnection
from swarmcache.engine.daemon.sources.adoption import adopted_version
from swarmcache.engine.daemon.sources.examiner import SourceFile
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.net.link import address_of
from swarmcache.engine.net.rpc import Channel
from swarmcache.engine.wire.control import (
    LOCATED_NODES_MAX,
    AboutReplicas,
    FindReplicas,
    Holders,
    NodeAddress,
    ReplicaPlace,
    ReplicasFound,
    decode_about_replicas,
)
from swarmcache.engine.wire.local import (
    AboutPlaces,
    Answer,
    CopyPath,
    CopyPathOf,
    DirectoryPathOf,
    End,
    Failed,
    Location,
    Locations,
    LocationsOf,
    Notice,
    PackLocationsOf,
    RoomEstimate,
    RoomFor,
)
from swarmcache.engine.wire.snapshot import DirectorySource, Segment
from swarmcache.errors import BadMessage, LocalError, SwarmcacheError
from swarmcache.locating.logic.holder_survey import (
    AskHolder,
    HolderAnswered,
    HolderSilent,
    HolderSurvey,
    StopAsking,
    SurveyEffect,
    SurveyEnded,
    SurveyEvent,
    SurveyWanted,
)
from swarmcache.system.logic.time_passed import TimePassed
from swarmcache.system.service.driver import Driver
from swarmcache.system.service.event_loop import Spawn
from swarmcache.values.batches import batches
from swarmcache.values.ids import VersionId
from swarmcache.values.path_expansion import user_name

log = logging.getLogger(__name__)

# A user's work beyond these limits waits, because ``get`` needs the same threads.
SURVEYS_PER_USER_MAX = 4
THREADS_PER_USER_MAX = 4
# Extra candidates, because the tracker may name nodes that have since lost their replica.
SPARE_HOLDERS = 4

Places = list[ReplicaPlace | None]
Result = TypeVar("Result")


class Sought(Struct, frozen=True):
    """A replica to locate, and the source path and size under which it is reported."""

    version_id: VersionId
    path: bytes
    size_bytes: int

    @classmethod
    def of(cls, version: FileVersion, version_id: VersionId | None = None) -> Sought:
        return cls(version_id or version.version_id, version.path, version.size_bytes)


class LocateHandler:
    """Handles the local requests and serves the ``holder`` RPC."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._cache = context.cache
        self._surveys = defaultdict[int, Semaphore](lambda: Semaphore(SURVEYS_PER_USER_MAX))
        self._threads = defaultdict[int, Semaphore](lambda: Semaphore(THREADS_PER_USER_MAX))
        context.rpc.serve("holder", decode_about_replicas, self._serve)

    async def handle(
        self, connection: LocalConnection, request: AboutPlaces, fds: list[int]
    ) -> list[Answer]:
        if isinstance(request, PackLocationsOf | DirectoryPathOf):
            return await self._about_directory(connection, request, fds[0])
        sources = await asyncio.gather(*(self._examine(connection, fd) for fd in fds))
        cancel_on_disconnect(connection)
        return await self._answers(request, sources, connection.user)

    async def _about_directory(
        self, connection: LocalConnection, request: PackLocationsOf | DirectoryPathOf, fd: int
    ) -> list[Answer]:
        """Answer where a directory's copy is on this node, or which nodes have its packs.

        The packs of a site copy count like the user's own.
        """
        context, user = self._context, connection.user
        try:
            async with self._threads[user.uid]:
                examine = partial(context.examiner.examine_directory, fd, user.uid)
                directory = await context.on_source(user.uid, fd, examine, connection.credentials)
        finally:
            connection.close_files([fd])
        cancel_on_disconnect(connection)
        source = directory.source
        if isinstance(request, DirectoryPathOf):
            path = await self._in_thread(user, self._cache.trees.copy_path, source.root, user)
            return [CopyPath(path)]

        async with self._surveys[user.uid]:
            answers = await self._locate(_packs(source, request), user, request.limit)
            if os.geteuid() == SITE_UID != user.uid:  # this daemon shares site copies with users
                site_packs = _packs(replace(source, uid=SITE_UID), request)
                of_site = await self._locate(site_packs, user, request.limit)
                answers = _united(answers, of_site, request.limit)
        return [*answers, End()]

    async def _examine(self, connection: LocalConnection, fd: int) -> SourceFile | str:
        """The source behind a file descriptor, or why it is none. Closes the descriptor."""
        try:
            async with self._threads[connection.user.uid]:
                return await self._context.examine(connection, fd)
        except SwarmcacheError as error:
            return str(error)
        finally:
            connection.close_files([fd])

    async def _in_thread(
        self, user: User, function: Callable[..., Result], *args: object
    ) -> Result:
        async with self._threads[user.uid]:
            return await self._context.threads.examine.run(user.uid, None, function, *args)

    async def _answers(
        self,
        request: LocationsOf | CopyPathOf | RoomFor,
        sources: Sequence[SourceFile | str],
        user: User,
    ) -> list[Answer]:
        """Answer a request about files. A string in ``sources`` is why one was not identified."""
        if isinstance(request, LocationsOf):
            async with self._surveys[user.uid]:
                return [*await self._locate_any(sources, user, request.limit), End()]
        if isinstance(request, RoomFor):
            return [await self._space(sources, user)]
        if not sources:
            path = await self._in_thread(user, self._cache.own_path, request.path, user)
        elif isinstance(sources[0], str):
            return [Failed(sources[0])]
        else:
            path = await self._in_thread(user, self._cache.user_path, sources[0].version, user)
        return [CopyPath(os.fsencode(path))]

    async def _space(self, sources: Sequence[SourceFile | str], user: User) -> RoomEstimate:
        """The room that these files need and could get. Files that cannot be cached need none."""
        versions = [source.version for source in sources if isinstance(source, SourceFile)]
        files = [
            (version, self._context.chunk_size_bytes(version.size_bytes)) for version in versions
        ]
        return RoomEstimate(*await self._in_thread(user, self._cache.room, files, user.name))

    # --- where replicas are ---------------------------------------------------------------------

    async def _locate_any(
        self, sources: Sequence[SourceFile | str], user: User, limit: int | None
    ) -> list[Answer]:
        """Like ``_locate``, with a second attempt for each file that no node has as a replica.

        That attempt looks for the pack that contains the file, or else for its version id from the
        first release.
        """
        sought = [each if isinstance(each, str) else Sought.of(each.version) for each in sources]
        answers = await self._locate(sought, user, limit)
        notice_count = len(answers) - len(sources)
        alternatives: dict[int, Sought] = {}
        for index, source in enumerate(sources, notice_count):
            if isinstance(source, SourceFile) and not _has_holder(answers[index]):
                version = source.version
                if pack_id := await self._in_thread(user, self._cache.trees.pack_of, version, user):
                    alternatives[index] = Sought.of(version, pack_id)
                elif released := await self._old_version(version, user):
                    alternatives[index] = Sought.of(released)
        if alternatives:
            found = await self._locate(list(alternatives.values()), user, limit)
            for index, answer in zip(alternatives, found[-len(alternatives) :], strict=True):
                if _has_holder(answer):
                    answers[index] = answer
        return answers

    async def _old_version(self, version: FileVersion, user: User) -> FileVersion | None:
        """A file's version as the first release named it, if such copies are still valid."""
        if version.ctime_ns is None:
            return None
        if version.untouched:
            return version.without_identity
        return await self._in_thread(
            user, adopted_version, self._cache, self._context.examiner, version
        )

    async def _locate(
        self, sources: Sequence[Sought | str], user: User, limit: int | None
    ) -> list[Answer]:
        """Ask the tracker for holders, and confirm with the nodes, for up to ``limit`` per file.

        Returns notices about unresponsive nodes, then one ``Locations`` per source, in order.
        """
        # Several files may be sought by the id of one pack.
        version_ids = list({each.version_id: None for each in sources if isinstance(each, Sought)})
        here = await self.own_places(user.name, version_ids)
        holders, fault = await self._holders(version_ids, limit)
        # A replica on this node counts towards the limit.
        wanted = [None if limit is None else limit - (place is not None) for place in here]
        survey = HolderSurvey(holders, wanted)
        await run_survey(
            survey,
            lambda address: self.remote_places(address, user.name, version_ids),
            self._context.spawn,
        )

        found: dict[VersionId, tuple[list[tuple[NodeAddress, ReplicaPlace]], int]] = {}
        for number, version_id in enumerate(version_ids):
            own = here[number]
            places = [(self._context.address, own)] if own is not None else []
            places += survey.found(number)
            found[version_id] = (places, survey.more(number))

        answers: list[Answer] = [
            Notice(f"{_name(address)} ({address.node}): {reason}; what it holds is not listed")
            for address, reason in survey.silent()
        ]
        for source in sources:
            if isinstance(source, str):
                answers.append(Locations(reason=source))
            else:
                places, more = found[source.version_id]
                locations = [_location(address, place, source.path) for address, place in places]
                answers.append(Locations(source.path, source.size_bytes, locations, more, fault))
        return answers

    async def _holders(
        self, version_ids: Sequence[VersionId], limit: int | None
    ) -> tuple[list[Holders], str]:
        """The tracker's holders of each file version; none, and the reason, if it is unavailable.

        One reply names at most ``LOCATED_NODES_MAX`` nodes in total, so this may take several
        queries.
        """
        nodes_max = LOCATED_NODES_MAX
        if limit is not None:
            nodes_max = min(limit + SPARE_HOLDERS, LOCATED_NODES_MAX)
        groups = batches(version_ids, LOCATED_NODES_MAX // nodes_max)
        answers = await asyncio.gather(
            *(self._context.pending.holders(group, nodes_max) for group in groups)
        )
        found: list[Holders] = []
        for holders, reason in answers:
            if holders is None:
                return [Holders(0) for _ in version_ids], reason
            found += holders
        return found, ""

    # --- the ``holder`` RPC ---------------------------------------------------------------------

    async def remote_places(
        self, address: NodeAddress, user: str, version_ids: Sequence[VersionId]
    ) -> Places:
        """``own_places`` of another node. Raises RemoteError."""
        async with self._context.rpc.call(address.node, "holder", decode_about_replicas) as channel:
            channel.send(FindReplicas(user, list(version_ids)))
            reply = await channel.receive()
        if not isinstance(reply, ReplicasFound):
            raise BadMessage("expected an answer about replicas")
        return reply.places

    async def _serve(self, channel: Channel[AboutReplicas]) -> None:
        """Answer another node's one query, and wait for it to close the connection."""
        query = await channel.receive()
        if isinstance(query, FindReplicas):
            channel.send(ReplicasFound(await self.own_places(query.user, query.version_ids)))
            await channel.receive()
        raise BadMessage("expected exactly one query about replicas")

    async def own_places(self, user: str, version_ids: Sequence[VersionId]) -> Places:
        """For each intact replica here, the directory below which this user's copy lies.

        The caller knows the source's path, so that never travels.
        """
        if os.geteuid() != 0:
            user = user_name(os.geteuid())  # the only user with copies here
        try:
            return await self._context.loop.run_in_executor(
                self._context.threads.query,
                lambda: [self._cache.place(version_id, user) for version_id in version_ids],
            )
        except LocalError as error:
            log.info("cannot locate the copies of %r: %s", user, error)
            return [None for _ in version_ids]


async def run_survey(
    survey: HolderSurvey, ask: Callable[[NodeAddress], Awaitable[Places]], spawn: Spawn
) -> None:
    """Drive a survey until it ends."""
    ended = asyncio.Event()
    asked: dict[str, asyncio.Task[None]] = {}

    async def ask_one(address: NodeAddress) -> None:
        try:
            places = await ask(address)
        except SwarmcacheError as error:
            driver.handle(HolderSilent(address.node, str(error)))
        else:
            driver.handle(HolderAnswered(address.node, places))

    def carry_out(effect: SurveyEffect) -> None:
        match effect:
            case AskHolder():
                asked[effect.address.node] = spawn(ask_one(effect.address))
            case StopAsking():
                asked[effect.node].cancel()
            case SurveyEnded():
                ended.set()

    driver: Driver[SurveyEvent, SurveyEffect] = Driver(survey, carry_out, TimePassed())
    try:
        driver.handle(SurveyWanted())
        await ended.wait()
    finally:
        driver.stop()
        for task in asked.values():
            task.cancel()


def _packs(source: DirectorySource, request: PackLocationsOf) -> list[Sought]:
    return [
        Sought(source.pack_version(Segment(b"", digest, size, 0)).version_id, source.root, size)
        for digest, size in request.packs
    ]


def _united(first: list[Answer], second: list[Answer], limit: int | None) -> list[Answer]:
    """Join two results of ``_locate`` for the same files. Each place and notice appears once."""
    notices = {each.text: each for each in (*first, *second) if isinstance(each, Notice)}
    answers: list[Answer] = list(notices.values())

    files = ([each for each in result if isinstance(each, Locations)] for result in (first, second))
    for ours, theirs in zip(*files, strict=True):
        known = {(each.node, each.path) for each in ours.locations}
        further = [each for each in theirs.locations if (each.node, each.path) not in known]
        found = [*ours.locations, *further]
        shown = found[:limit]

        # The holders that were not queried may be the same nodes.
        holders = max(len(found), *(len(each.locations) + each.more for each in (ours, theirs)))
        reason = ours.reason or theirs.reason
        answers.append(Locations(ours.path, ours.size_bytes, shown, holders - len(shown), reason))
    return answers


def _name(address: NodeAddress) -> str:
    """The node's name as the scheduler knows it."""
    if address.name:
        return address.name
    try:
        return address_of(address.node).host
    except BadMessage:  # an invalid address, which is reported as such
        return address.node


def _has_holder(answer: Answer) -> bool:
    return isinstance(answer, Locations) and bool(answer.locations or answer.more)


def _location(address: NodeAddress, place: ReplicaPlace, path: bytes) -> Location:
    return Location(_name(address), place.directory + path, place.linked)
