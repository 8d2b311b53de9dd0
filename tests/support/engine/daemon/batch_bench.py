"""A node's state machine with a request for a batch of small files."""

from __future__ import annotations

from collections.abc import Sequence

from swarmcache.chunks import FileVersion, mask_of, mask_to_bytes
from swarmcache.engine.logic.groups import Group
from swarmcache.engine.logic.node.events import (
    AnswerFiles,
    FilesWanted,
    NodeEffect,
    ReserveSpace,
    SendToTracker,
)
from swarmcache.engine.wire.control import HeldBy, WhoHas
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
        return self.apply(FilesWanted(REQUEST, list(versions or FILES), "nfs"))

    def query(self) -> WhoHas:
        """The last query to the tracker."""
        sent = [effect.message for effect in of(SendToTracker, self.seen)]
        return of(WhoHas, sent)[-1]

    def divide(self, *groups: list[int], later: Sequence[int] = ()) -> list[Group]:
        """Reply to the last query, with files by their places in it. Returns the new groups."""
        masks = [mask_to_bytes(mask_of(places)) for places in groups]
        reply = HeldBy(self.query().request_id, masks, mask_to_bytes(mask_of(later)))
        versions = [effect.version for effect in of(ReserveSpace, self.from_tracker(reply))]
        return of(Group, versions)

    def answers(self) -> int:
        return len(of(AnswerFiles, self.seen))
