"""Divides the packs that a node lacks into groups (see ``directories/logic/pack_groups.py``).

A group is named by its packs and not by a snapshot. So every member of its torrent wants all of it,
every seed has all of it, and a node with another version of the directory is a seed for the packs
that have not changed. In this order, a node is given:

1. the groups under way of which it wants every pack, so that a crowd shares its torrents;
2. a group for each of a few holders;
3. a group of the packs that no node has or is reading, which claims them (``groups.py``).

It downloads any other pack singly. That finds holders which serve no groups, and waits for a claim.

A holder's group is never read from the file server, because a holder that leaves it may still have
most of its packs. The rest is divided again instead.
"""

from __future__ import annotations

from collections import OrderedDict

from msgspec import Struct

from swarmcache.chunks import mask_from_bytes, mask_of, mask_to_bytes
from swarmcache.engine.logic.groups import group_id
from swarmcache.engine.logic.tracker.events import TrackerEffect
from swarmcache.engine.logic.tracker.groups import CLAIM_S, TrackerGroups, select
from swarmcache.engine.logic.tracker.replicas import TrackerReplicas
from swarmcache.engine.logic.tracker.torrents import TrackerTorrents
from swarmcache.engine.wire.control import (
    BATCH_HOLDERS_MAX,
    PACK_GROUPS_MAX,
    DividePacks,
    GroupOfPacks,
    PacksDivided,
    WhoHas,
)
from swarmcache.values.ids import VersionId

JOINED_MAX = PACK_GROUPS_MAX - BATCH_HOLDERS_MAX - 1  # leaves room for the new groups of a reply
REMEMBERED_MAX = 1024  # groups, of up to 70 kB each


class _Group(Struct):
    """A group that this tracker has formed."""

    version_id: VersionId
    pack_ids: list[VersionId]
    split: bool  # its packs are divided into several chunks
    until_s: float  # when it is forgotten, unless it has a torrent then


class TrackerPackGroups:
    """The groups of packs that one tracker has formed. They are in memory only."""

    def __init__(
        self, groups: TrackerGroups, replicas: TrackerReplicas, torrents: TrackerTorrents
    ) -> None:
        self._groups = groups
        self._replicas = replicas
        self._torrents = torrents
        self._formed: OrderedDict[VersionId, _Group] = (
            OrderedDict()
        )  # by id, in order of ``until_s``
        self._by_first_pack: dict[VersionId, list[_Group]] = {}

    def divide(
        self,
        own: str,
        message: DividePacks,
        now_s: float,
        effects: list[TrackerEffect],
        *,
        new: bool,
    ) -> PacksDivided:
        """The groups in which the node ``own`` gets these packs.

        ``new``: the tracker has just started, so holders may still announce them.
        """
        self._expire(now_s)
        places = {pack_id: place for place, pack_id in enumerate(message.version_ids)}
        left = dict.fromkeys(places)

        groups = self._take_under_way(left, now_s)
        groups += self._take_held(own, left, now_s, effects)
        unread = self._groups.unread_among(own, list(left), now_s)
        if unread and new:
            return PacksDivided(message.request_id, later=True)
        if self._groups.claim(unread, now_s, split=True):
            groups.append(self._form(unread, now_s, split=True))

        reply = PacksDivided(message.request_id)
        for group in groups:
            packs = mask_of(places[pack_id] for pack_id in group.pack_ids)
            reply.groups.append(GroupOfPacks(mask_to_bytes(packs), group.split))
        return reply

    def _take_under_way(self, left: dict[VersionId, None], now_s: float) -> list[_Group]:
        """The groups to join, largest first. Removes their packs from ``left``."""
        if self._torrents.get(group_id(left, split=True)) is not None:
            self._form(list(left), now_s, split=True)  # it may be an earlier tracker's

        candidates = [group for pack_id in left for group in self._by_first_pack.get(pack_id, ())]
        candidates.sort(key=lambda group: len(group.pack_ids), reverse=True)

        taken: list[_Group] = []
        for group in candidates:
            is_wanted = all(pack_id in left for pack_id in group.pack_ids)
            if is_wanted and len(taken) < JOINED_MAX and self._can_deliver(group, now_s):
                taken.append(group)
                _remove(left, group.pack_ids)
        return taken

    def _can_deliver(self, group: _Group, now_s: float) -> bool:
        """Whether a node that joins this group would get its packs.

        Only a split group is read from the file server. Any other needs a holder.
        """
        torrent = self._torrents.get(group.version_id)
        if torrent is not None:
            return group.split or not torrent.unread
        if self._groups.is_claiming(group.version_id, now_s):
            return True
        return not group.split and bool(self._replicas.holders(group.version_id))

    def _take_held(
        self, own: str, left: dict[VersionId, None], now_s: float, effects: list[TrackerEffect]
    ) -> list[_Group]:
        """New groups, which holders are told to serve. Removes their packs from ``left``."""
        asked = list(left)
        taken = []
        for holder in self._replicas.held_by(own, WhoHas(0, asked)).holders:
            pack_ids = select(asked, mask_from_bytes(holder.held))
            if self._groups.offer(own, holder, pack_ids, effects, packs=True):
                taken.append(self._form(pack_ids, now_s, split=False))
                _remove(left, pack_ids)
        return taken

    def _form(self, pack_ids: list[VersionId], now_s: float, *, split: bool) -> _Group:
        """Remember the group of these packs, or prolong it if it is known."""
        version_id = group_id(pack_ids, split=split)
        group = self._formed.get(version_id)
        if group is None:
            group = self._formed[version_id] = _Group(version_id, pack_ids, split, now_s)
            self._by_first_pack.setdefault(pack_ids[0], []).append(group)
        self._keep(group, now_s)
        return group

    def _keep(self, group: _Group, now_s: float) -> None:
        group.until_s = now_s + CLAIM_S
        self._formed.move_to_end(group.version_id)

    def _expire(self, now_s: float) -> None:
        """Forget the due groups that have no torrent, and the oldest if there are too many."""
        while self._formed:
            group = next(iter(self._formed.values()))
            has_room = len(self._formed) <= REMEMBERED_MAX
            if has_room and now_s < group.until_s:
                return
            if has_room and self._torrents.get(group.version_id) is not None:
                self._keep(group, now_s)
            else:
                self._forget(group)

    def _forget(self, group: _Group) -> None:
        del self._formed[group.version_id]
        first_id = group.pack_ids[0]
        self._by_first_pack[first_id].remove(group)
        if not self._by_first_pack[first_id]:
            del self._by_first_pack[first_id]


def _remove(left: dict[VersionId, None], pack_ids: list[VersionId]) -> None:
    for pack_id in pack_ids:
        del left[pack_id]
