"""A node's state machine with a request for a batch of small files."""

from __future__ import annotations

from swarmcache.chunks import FileVersion, mask_of, mask_to_bytes
from swarmcache.engine.logic.node.events import (
    AnswerFiles,
    FetchFiles,
    FilesWanted,
    NodeEffect,
    SendToTracker,
)
from swarmcache.engine.wire.control import BatchHolder, HeldBy, NodeAddress, WhoHas
from tests.support.engine.daemon.node_bench import Bench, of

REQUEST = 9
FILES = [FileVersion(b"/nfs/%d" % number, 1000 + number, 7) for number in range(5)]
IDS = [version.version_id for version in FILES]


class BatchBench(Bench):
    """A state machine with a client that wants ``FILES`` as a batch."""

    def __init__(self, *, connected: bool = True) -> None:
        super().__init__(connected=connected)
        self.answered = 0

    def want_together(self, *versions: FileVersion) -> list[NodeEffect]:
        return self.apply(FilesWanted(REQUEST, list(versions or FILES)))

    def query(self) -> WhoHas:
        """The last query to the tracker."""
        sent = [effect.message for effect in of(SendToTracker, self.seen)]
        return of(WhoHas, sent)[-1]

    def held_by(self, *holders: tuple[NodeAddress, list[int]]) -> list[FetchFiles]:
        """Reply to the last query; files are given by number."""
        query = self.query()
        named = []
        for address, numbers in holders:
            mask = mask_of(query.version_ids.index(IDS[number]) for number in numbers)
            named.append(BatchHolder(address, mask_to_bytes(mask)))
        return of(FetchFiles, self.from_tracker(HeldBy(query.request_id, named)))

    def answers(self) -> int:
        return len(of(AnswerFiles, self.seen))
