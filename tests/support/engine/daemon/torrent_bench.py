"""The tracker's torrents, without the rest of its state machine."""

from __future__ import annotations

from random import Random

from swarmcache.chunks import ChunkLayout, mask_to_bytes
from swarmcache.engine.logic.tracker.events import SendMessage, TrackerEffect
from swarmcache.engine.logic.tracker.nodes import Node, TrackerNodes
from swarmcache.engine.logic.tracker.slot_ledger import SlotLedger
from swarmcache.engine.logic.tracker.torrent_record import TorrentRecord
from swarmcache.engine.logic.tracker.torrents import QUERY_S, TrackerTorrents
from swarmcache.engine.wire.control import DiskStatus, Holding, Join, NodeAddress, Query

FILE = b"f" * 32
SERVER = "nfs01:/export"


class Bench:
    """Torrents of one file, read in whole chunk masks."""

    def __init__(self, *, peers_max: int = 40, chunks: int = 8, seed: int = 1) -> None:
        self.nodes = TrackerNodes()
        self.ledger = SlotLedger(2)
        self.holders: list[str] = []
        self.torrents = TrackerTorrents(
            Random(seed),
            self.nodes,
            lambda _: self.ledger,
            lambda _: self.holders,
            peers_max=peers_max,
        )
        self.layout = ChunkLayout(chunks, 1)
        self.now_s = 0.0
        self.told: list[tuple[str, object]] = []
        self.leased: dict[str, int] = {}
        self._names: dict[int, str] = {}

    @property
    def torrent(self) -> TorrentRecord:
        return self.torrents[FILE]

    def connect(self, *names: str) -> None:
        for name in names:
            session = len(self._names)
            self._names[session] = name
            self.nodes.connect(session, "", self.now_s)
            address = NodeAddress(name, 7382)
            self.nodes.add(Node(session, address, 0.0, 0.0, 0.0, DiskStatus()))

    def done(self, effects: list[TrackerEffect]) -> None:
        for effect in effects:
            assert isinstance(effect, SendMessage)
            self.told.append((self._names[effect.session], effect.message))
        leased = 0
        for mask in self.leased.values():
            assert not leased & mask, "a chunk is read twice"
            leased |= mask
        self.torrents.check({FILE: leased} if self.torrents.get(FILE) else {})

    def join(self, *names: str, held: int = 0) -> None:
        for name in names:
            size_bytes = self.layout.size_bytes
            message = Join(FILE, SERVER, "ada", size_bytes, 1, mask_to_bytes(held))
            torrent = self.torrents.get(FILE)
            if torrent is None:
                torrent = self.torrents.create(message, self.layout)
            effects: list[TrackerEffect] = []
            self.torrents.join(torrent, name, message, self.now_s, effects)
            self.done(effects)

    def read(self, name: str, mask: int) -> None:
        """A member starts reading the unread ones of these chunks."""
        self.leased[name] = mask & self.torrent.unread
        self.torrents.reading_begins(self.torrent, name, self.leased[name], self.now_s)
        self.done([])

    def has_read(self, name: str, held: int) -> None:
        """The read ends with these chunks."""
        self.torrents.reading_ends(self.torrent, name, self.leased.pop(name), held)
        self.done([])

    def lose(self, name: str) -> None:
        session = self.nodes[name].session
        self.nodes.disconnect(session)
        reading = self.leased.pop(name, 0)
        effects: list[TrackerEffect] = []
        self.torrents.lose_node(name, {FILE: reading}, self.now_s, effects)
        self.done(effects)

    def answer(self, name: str, query: Query, held: int) -> None:
        effects: list[TrackerEffect] = []
        message = Holding(FILE, query.query_id, mask_to_bytes(held))
        self.torrents.holding(name, message, self.now_s, effects)
        self.done(effects)

    def queries(self, name: str) -> list[Query]:
        return [it for to, it in self.told if to == name and isinstance(it, Query)]

    def wait(self) -> None:
        """Advance time until unanswered searches have timed out."""
        effects: list[TrackerEffect] = []
        self.now_s += QUERY_S
        self.torrents.end_searches(self.now_s, effects)
        self.done(effects)
