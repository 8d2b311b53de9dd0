"""Both ends of the ``donor`` RPC, in which a node asks another for files of a user's directory.

The other node, the *donor*, offers the wanted files that it has as a *subpack*: a pack of only some
files of a segment (``logic/subpacks.py``). It announces each subpack to the tracker, so the bytes
then travel like those of any pack, and come from the file server if the donor fails.
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from itertools import compress

from blake3 import blake3

from swarmcache.chunks import mask_from_bytes, mask_of, mask_to_bytes
from swarmcache.directories.logic.subpacks import DONORS_MAX, donor_key, offered_pack, with_data
from swarmcache.engine.daemon.context import Context
from swarmcache.engine.net.rpc import Channel
from swarmcache.engine.wire.control import (
    LOCATE_MAX,
    LOCATED_NODES_MAX,
    MESSAGE_MAX_BYTES,
    WANTED_PACKS_MAX,
    FilesOffered,
    Holders,
    WantFiles,
    decode_from_donor,
    decode_to_donor,
)
from swarmcache.engine.wire.snapshot import DirectorySource, Entry, Segment, decode_segment
from swarmcache.errors import BadMessage, LocalError, SwarmcacheError
from swarmcache.store.building.copy_states import (
    overlapping_copies,
    states_of,
    versions_first,
)
from swarmcache.store.directories.file_digests import Digests
from swarmcache.store.directories.packs import Subpack
from swarmcache.store.directories.registry import Registry
from swarmcache.store.records.record import CachedDirectory
from swarmcache.system.clock import now_s
from swarmcache.values.batches import batches
from swarmcache.values.ids import VersionId
from swarmcache.values.paths import with_ancestors

log = logging.getLogger(__name__)

PAGE_MAX_BYTES = MESSAGE_MAX_BYTES // 2
# A donor must connect within this time, plus the estimated time to read the files from the server.
CONNECT_S = 2.0
SERVER_BYTES_PER_S = 50e6
SERVER_FILES_PER_S = 1000
FAILED_KEPT_S = 60.0  # a donor that has failed is not asked again for so long
# The tracker divides ``LOCATED_NODES_MAX`` among the ids of a query, and each needs ``DONORS_MAX``.
ANCESTORS_MAX = LOCATED_NODES_MAX // DONORS_MAX - DONORS_MAX
# The nodes of a job ask for the same files within moments, and get the same answer.
ANSWER_KEPT_S = 5.0


class Donors:
    """Asks other nodes for files, and answers them."""

    def __init__(self, context: Context) -> None:
        self._context = context
        # By the digest of a question, oldest first: when it was asked, and the masks.
        self._answers: OrderedDict[bytes, tuple[float, asyncio.Task[list[int]]]] = OrderedDict()
        self._failed_s: dict[str, float] = {}  # by node
        context.rpc.serve("donor", decode_to_donor, self._serve)

    # --- asking ---------------------------------------------------------------------------------

    async def held_among(self, version_ids: Sequence[VersionId]) -> set[VersionId]:
        """The packs that this node or another serves, as far as the tracker tells in time."""
        held = set(filter(self._context.packs.is_on_this_node, version_ids))
        for page in batches(list(dict.fromkeys(version_ids)), LOCATE_MAX):
            holders = await self._holders(page)
            if not holders:
                break
            held.update(each for each, found in zip(page, holders, strict=True) if found.count)
        return held

    async def _holders(self, version_ids: Sequence[VersionId], nodes_max: int = 0) -> list[Holders]:
        """``PendingRequests.holders``; empty if the tracker does not answer in time."""
        with suppress(TimeoutError):
            async with asyncio.timeout(self._context.config.get.stall_s):
                found, _ = await self._context.pending.holders(list(version_ids), nodes_max)
                return found or []
        return []

    async def find(self, source: DirectorySource, held_packs: Sequence[VersionId]) -> list[str]:
        """The nodes to ask: holders of these packs, and then of the directory or one above it."""
        roots = list(with_ancestors(source.root))[:ANCESTORS_MAX]
        keys = [donor_key(source.uid, source.home, root) for root in roots]
        of_packs = held_packs[: DONORS_MAX // 2]
        holders = await self._holders([*of_packs, *keys], DONORS_MAX)

        nodes = [each.nodes[0] for each in holders[: len(of_packs)] if each.nodes]
        nodes += [address for each in holders[len(of_packs) :] for address in each.nodes]
        since_s = now_s() - FAILED_KEPT_S
        self._failed_s = {node: at_s for node, at_s in self._failed_s.items() if at_s > since_s}
        usable = (address.node for address in nodes if address.node not in self._failed_s)
        return list(dict.fromkeys(usable))[:DONORS_MAX]

    async def responding(self, nodes: Sequence[str], wanted: Sequence[Segment]) -> list[str]:
        """The nodes that accept a connection in time. Larger ``wanted`` packs allow more time.

        They are tried side by side, so that several stopped ones cost no more than one.
        """
        worth_s = sum(
            p.pack_bytes / SERVER_BYTES_PER_S + p.pack_files / SERVER_FILES_PER_S for p in wanted
        )
        limit_s = min(CONNECT_S + worth_s, self._context.config.get.stall_s)

        async def responds(node: str) -> bool:
            with self._noting_failure(node):
                async with asyncio.timeout(limit_s), self._call(node):
                    pass
            return node not in self._failed_s

        return list(compress(nodes, await asyncio.gather(*map(responds, nodes))))

    @contextmanager
    def _noting_failure(self, node: str) -> Iterator[None]:
        """End the block without an error if a donor fails, since the file server has the files."""
        try:
            yield
        except (SwarmcacheError, TimeoutError) as error:
            self._failed_s[node] = now_s()
            log.warning("%s offers none of its cached files: %s", node, str(error) or "no reply")

    def _call(self, node: str) -> AbstractAsyncContextManager[Channel[FilesOffered]]:
        return self._context.rpc.call(node, "donor", decode_from_donor)

    async def ask(
        self, node: str, source: DirectorySource, wanted: Mapping[int, Segment]
    ) -> dict[int, int]:
        """By wanted pack, the bit mask of the files that a node offers; partial if it fails."""
        masks: dict[int, int] = {}
        stall_s = self._context.config.get.stall_s
        with self._noting_failure(node):
            async with asyncio.timeout(stall_s) as deadline:
                async for answered in self._exchange(node, source, wanted):
                    masks |= answered
                    deadline.reschedule(self._context.loop.time() + stall_s)
        return masks

    async def _exchange(
        self, node: str, source: DirectorySource, wanted: Mapping[int, Segment]
    ) -> AsyncIterator[dict[int, int]]:
        """Yield the masks of one page after another. Raises RemoteError, BadMessage."""
        directory = (source.root, source.uid, source.home, source.identity, source.selection)
        async with self._call(node) as channel:
            for page in _pages(wanted):
                channel.send(
                    WantFiles(*directory, source.aliased, [wanted[index].data for index in page])
                )
                reply = await channel.receive()
                if len(reply.masks) != len(page):
                    raise BadMessage("the reply has the wrong number of entries")
                yield dict(zip(page, map(mask_from_bytes, reply.masks), strict=True))

    # --- answering ------------------------------------------------------------------------------

    async def _serve(self, channel: Channel[WantFiles]) -> None:
        while True:  # until the caller closes the connection
            masks = await asyncio.shield(self._answer(await channel.receive()))
            channel.send(FilesOffered(list(map(mask_to_bytes, masks))))

    def _answer(self, question: WantFiles) -> asyncio.Task[list[int]]:
        """The work on a question, which those share who ask it at about the same time."""
        key = blake3(repr(question).encode()).digest()
        while self._answers and next(iter(self._answers.values()))[0] < now_s() - ANSWER_KEPT_S:
            self._answers.popitem(last=False)
        if key not in self._answers:
            self._answers[key] = (now_s(), asyncio.create_task(self._offer(question)))
        return self._answers[key][1]

    async def _offer(self, question: WantFiles) -> list[int]:
        """Offer subpacks, and wait until the tracker knows of them. Raises SwarmcacheError."""
        place = (question.root, question.uid, question.home, question.identity, question.selection)
        source = DirectorySource(*place, aliased=question.aliased)
        disks = self._context.cache.trees.disks()
        offered_ids: list[VersionId] = []

        def offer_each() -> Iterator[int]:
            for data in question.packs:
                wanted = Segment.of(decode_segment(data))
                mask = offer(disks, source, wanted)
                if mask:
                    offered_ids.append(source.pack_version(offered_pack(wanted, mask)).version_id)
                yield mask

        masks: list[int] = await self._context.on_directory(
            source.uid, source.root, list, offer_each()
        )
        self._context.packs.announce(offered_ids)
        await self._holders(offered_ids[:1])  # the tracker handles messages in order
        return masks


def _pages(wanted: Mapping[int, Segment]) -> Iterator[list[int]]:
    """The keys of the packs that fit into each message. One that fits into none is left out."""
    page: list[int] = []
    size_bytes = 0
    for index, pack in wanted.items():
        if len(pack.data) > PAGE_MAX_BYTES:
            continue
        if len(page) == WANTED_PACKS_MAX or size_bytes + len(pack.data) > PAGE_MAX_BYTES:
            yield page
            page, size_bytes = [], 0
        page.append(index)
        size_bytes += len(pack.data)
    if page:
        yield page


def offer(disks: Sequence[Registry], source: DirectorySource, wanted: Segment) -> int:
    """The donor's side: begin to serve the wanted files of the disk that has most of them. Blocks.

    A subpack's id includes the uid, so a user's files only reach copies of the same user. Returns
    their mask, for ``offered_pack``.
    """
    files = with_data(wanted)
    found: list[tuple[Digests, Registry, CachedDirectory]] = []
    for disk in disks:
        copies = overlapping_copies(disk, source)
        with suppress(LocalError):
            if digests := _digests_of(disk, copies, source, files):
                found.append((digests, disk, copies[0]))
    if not found:
        return 0

    digests, disk, cached = max(found, key=lambda each: len(each[0]))
    mask = mask_of(place for place, file in enumerate(files) if file.name in digests)
    pack = offered_pack(wanted, mask)
    in_order = b"".join([digests[file.name] for file in files if file.name in digests])
    subpack = Subpack(cached, source.root, pack, in_order)
    disk.packs.add_subpack(source.pack_version(pack).version_id, subpack)
    return mask


def _digests_of(
    disk: Registry, copies: list[CachedDirectory], source: DirectorySource, wanted: list[Entry]
) -> Digests:
    """The digests of the wanted files that are at their paths on this disk.

    Copies of selections and subdirectories count only if all wanted files are then found.
    Otherwise nodes would lack different files, and share no torrent; see ``Division.of``.
    """
    digests: Digests = {}
    records = [cached.record for cached in copies]
    of_versions: Digests = {}
    for state in versions_first(states_of(disk, copies), source):
        unknown = [entry for entry in wanted if entry.name not in digests]
        with disk.visiting(state.record.user, "examine a copy") as files:
            for index, pairs in state.matches(source, unknown):
                known = state.digests(files, index)
                statuses = files.statuses(source.root, [ours for ours, _ in pairs])
                for (ours, theirs), status in zip(pairs, statuses, strict=True):
                    if theirs.name in known and files.is_copy(status, ours):
                        digests[ours.name] = known[theirs.name]
        if state.is_version_of(source):
            of_versions = dict(digests)

    # Retry if an update has begun meanwhile: it moves the old snapshot from the disk to memory.
    if any(cached.record is not record for cached, record in zip(copies, records, strict=True)):
        return _digests_of(disk, copies, source, wanted)
    return digests if len(digests) == len(wanted) else of_versions
