"""Merges the nodes' answers to ``replicas``, and prints them."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import Struct, field

from swarmcache.engine.terminal.output import (
    JsonArray,
    duration_text,
    path_fields,
    print_line,
    printing,
    shown_path,
)
from swarmcache.engine.wire import json_output
from swarmcache.engine.wire.control import HeldReplica, ReplicaUser
from swarmcache.values.units import rounded_size
from swarmcache.values.usage import Use

USERS_SHOWN_MAX = 3  # on one line


class Item(Struct):
    """A file version or a directory on all nodes.

    ``largest``: the copies of a directory differ if one is outdated or unfinished. ``idle_s`` is
    the minimum over the nodes. ``shared_bytes``, by node: what all its users have in common.
    ``own_bytes``, by node and user: the rest.
    """

    largest: HeldReplica
    idle_s: float
    shared_bytes: dict[str, int] = field(default_factory=dict)
    own_bytes: dict[tuple[str, str], int] = field(default_factory=dict)
    holders: set[tuple[str, ReplicaUser]] = field(default_factory=set)

    @property
    def nodes(self) -> list[str]:
        return sorted(self.shared_bytes)

    @property
    def everywhere_bytes(self) -> int:
        return sum(self.shared_bytes.values()) + sum(self.own_bytes.values())


class ReplicaList:
    """The items of all nodes."""

    def __init__(self) -> None:
        self._items: dict[bytes, Item] = {}  # by version id

    def add(self, node: str, replicas: Iterable[HeldReplica]) -> None:
        for each in replicas:
            item = self._items.setdefault(each.version_id, Item(each, each.idle_s))
            item.largest = max(item.largest, each, key=lambda it: it.size_bytes)
            item.idle_s = min(item.idle_s, each.idle_s)
            shared_bytes, owner = each.size_bytes - each.own_bytes, (node, each.owner)
            item.shared_bytes[node] = max(item.shared_bytes.get(node, 0), shared_bytes)
            if each.own_bytes:
                item.own_bytes[owner] = max(item.own_bytes.get(owner, 0), each.own_bytes)
            item.holders.update((node, user) for user in each.users)

    def print_json(self) -> None:
        with printing(), JsonArray() as array:
            for item in self._sorted():
                array.add(_fields(item))

    def print_table(self) -> None:
        """Print a line for each item and their total, or nothing if there is none."""
        if not (items := self._sorted()):
            return
        users = [_users_text(item) for item in items]
        width = max(map(len, ["users", *users]))

        def print_row(size: str, replicas: str, used: str, users: str, name: str) -> None:
            print_line(f"{size:>10}  {replicas:>8}  {used:>5}  {users:<{width}}  {name}")

        with printing():
            print_row("size", "replicas", "used", "users", "path")
            for item, text in zip(items, users, strict=True):
                size, used = rounded_size(item.largest.size_bytes), duration_text(item.idle_s)
                print_row(size, str(len(item.nodes)), used, text, _name(item.largest))
            print_line(_total_text(items))

    def _sorted(self) -> list[Item]:
        return sorted(self._items.values(), key=lambda item: _position(item.largest))


def _position(held: HeldReplica) -> tuple[bytes, bool, bytes]:
    """Sorts by the source's path, and an archive before what was unpacked from it."""
    return held.archive or held.path, held.archive is not None, held.version_id


def _name(held: HeldReplica) -> str:
    path = shown_path(held.archive or held.path)
    if held.files is None:
        return path
    files = _counted(held.files, "file")
    return f"{path}/ ({files})" if held.archive is None else f"{path} (unpacked, {files})"


def _total_text(items: list[Item]) -> str:
    counts = (1 if item.largest.files is None else item.largest.files for item in items)
    files = _counted(sum(counts), "file")
    size = rounded_size(sum(item.largest.size_bytes for item in items))
    everywhere = rounded_size(sum(item.everywhere_bytes for item in items))
    nodes = _counted(len({node for item in items for node in item.nodes}), "node")
    return f"total: {files}, {size}; with all replicas {everywhere} on {nodes}"


def _counted(count: int, noun: str) -> str:
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def _users_text(item: Item) -> str:
    """The first few users of an item, each with the strongest reason on any node."""
    texts: dict[str, str] = {}
    users = {user for _, user in item.holders}
    for each in sorted(users, key=lambda it: (list(Use).index(it.use), it.user, it.job)):
        word = each.use.replace("_", " ")
        reason = f"{word} by {each.job}" if each.job else word
        texts.setdefault(each.user, f"{each.user or '-'}: {reason}")

    shown = list(texts.values())[:USERS_SHOWN_MAX]
    if len(shown) < len(texts):
        shown.append(f"{len(texts) - len(shown)} more")
    return ", ".join(shown)


def _fields(item: Item) -> json_output.ReplicatedFile:
    holders = sorted(item.holders, key=lambda it: (it[0], it[1].user, it[1].use, it[1].job))
    path = path_fields(item.largest.path)
    fields: json_output.ReplicatedFile = {
        "path": path["path"],
        "version_id": item.largest.version_id.hex(),
        "size_bytes": item.largest.size_bytes,
        "idle_s": item.idle_s,
        "nodes": item.nodes,
        "holders": [
            {"node": node, "user": each.user, "reason": each.use.value, "job": each.job}
            for node, each in holders
        ],
    }
    if "path_base64" in path:
        fields["path_base64"] = path["path_base64"]
    if item.largest.archive:
        archive = path_fields(item.largest.archive)
        fields["archive"] = archive["path"]
        if "path_base64" in archive:
            fields["archive_base64"] = archive["path_base64"]
    return fields
