"""The client side of location queries: which nodes have a file, and at which path.

    with Client() as client:
        for file in locate(client.connections, [b"/nfs/corpus/train.hdf"]):
            print(file.path, file.replicas)

Directories and bundles are expanded to their files. As with ``get``, the client proves read access
by passing open file descriptors.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from swarmcache.directories.client.get import snapshot_of
from swarmcache.directories.client.root import Root
from swarmcache.engine.client.batches import looking_ahead, opened_sources
from swarmcache.engine.client.bundles import NoBundle, read_if_bundle
from swarmcache.engine.client.files.source import Source, is_directory, open_source, real_path_of
from swarmcache.engine.client.listing import Listing
from swarmcache.engine.client.local_socket import Connection, Connections
from swarmcache.engine.client.threads import side_by_side
from swarmcache.engine.wire.local import (
    LOCATIONS_FILES_MAX,
    AboutPlaces,
    CopyPath,
    CopyPathOf,
    DirectoryPathOf,
    End,
    Failed,
    Locations,
    LocationsOf,
    Notice,
    OfPlaces,
    PackLocationsOf,
    RoomEstimate,
    RoomFor,
    decode_place_answer,
    encode_request,
)
from swarmcache.engine.wire.snapshot import Kind, Segment, Snapshot
from swarmcache.errors import (
    BadMessage,
    DaemonRefused,
    DaemonUnavailable,
    DirectoryUnusable,
    SourceUnreadable,
)
from swarmcache.system.lazy_imports import IMPORTING
from swarmcache.values.batches import batches
from swarmcache.values.locations import default_cache_dir
from swarmcache.values.path_expansion import user_name

# Limit of one reply line: one file's locations on as many nodes as the tracker returns.
REPLY_MAX_BYTES = 4 << 20
# In a directory with more files, the small ones are located by their packs only, not opened.
OPENED_FILES_MAX = 1000


class Replica(Struct, frozen=True):
    """A verified copy. ``node``: the host name. ``path``: the caller's path to the copy there.

    ``linked``: that path exists. If not, the user's next ``get`` on that node creates it without a
    transfer.
    """

    node: str
    path: bytes
    size_bytes: int
    linked: bool


class FileLocations(Struct, frozen=True):
    """The locations of one file. ``path``: its real path.

    ``more``: the number of further holders that the tracker lists but that were not queried.
    ``reason``: why the list may be incomplete or, if the file is not ``readable``, why not.
    """

    path: bytes
    size_bytes: int = 0
    replicas: tuple[Replica, ...] = ()
    more: int = 0
    reason: str = ""
    readable: bool = True


class NodeBytes(Struct, frozen=True):
    """How many bytes of the requested files a node holds."""

    node: str
    size_bytes: int


def ignore(text: str) -> None:
    """The default callback for notices."""


def locate(
    connections: Connections,
    paths: Iterable[bytes],
    limit: int | None = None,
    on_notice: Callable[[str], None] = ignore,
    bundle: bool | None = None,
) -> Iterator[FileLocations]:
    """Yield the locations of the files in ``paths``, in order, as the replies arrive.

    ``limit``: the most nodes per file. ``bundle``: whether files are bundles; with None the suffix
    decides. ``on_notice`` is called for nodes that do not respond, whose replicas are omitted.
    Raises DaemonUnavailable, DaemonRefused, BadMessage.
    """
    ask_packs = partial(_locate_packs, connections, limit, on_notice)
    targets = (
        target
        for members in members_by_path(paths, bundle)
        for target in _targets(connections, members, ask_packs)
    )
    return locate_files(connections, targets, limit, on_notice)


def locate_files(
    connections: Connections,
    files: Iterable[_Target],
    limit: int | None = None,
    on_notice: Callable[[str], None] = ignore,
) -> Iterator[FileLocations]:
    """Like ``locate``, but nothing is expanded, so each file has exactly one result."""
    for batch in batches(files, LOCATIONS_FILES_MAX):
        yield from _locate_batch(connections, batch, limit, on_notice)


def rank_hosts(files: Iterable[FileLocations]) -> list[NodeBytes]:
    """Return nodes in descending order of the bytes that they hold of these files.

    A repeated file counts once, and so do several daemons on one node.
    """
    held: Counter[str] = Counter()
    by_path = {file.path: file for file in files}
    for file in by_path.values():
        for node in {replica.node for replica in file.replicas}:
            held[node] += file.size_bytes
    ranked = [NodeBytes(node, size_bytes) for node, size_bytes in held.items()]
    return sorted(ranked, key=lambda each: (-each.size_bytes, each.node))


def local_path(connections: Connections, path: bytes, config_file: Path | None = None) -> bytes:
    """Return where the copy of a file is or would be on this node, without copying it.

    Without a daemon the path follows from the
    settings. Raises SourceUnreadable, DaemonRefused, BadMessage, ConfigError, DirectoryUnusable.
    """
    if is_directory(path):
        root = Root(path)
        try:
            return _copy_path(connections, DirectoryPathOf(), root.fd)
        except DaemonUnavailable:
            return path_by_settings(root.path, config_file)

    source = open_source(path)
    try:
        return _copy_path(connections, CopyPathOf(source.real_path), source.fd)
    except DaemonUnavailable:
        return path_by_settings(source.real_path, config_file)
    finally:
        source.close()


def own_path(connections: Connections, path: bytes) -> bytes:
    """Return the local path for an output file that will later be copied to ``path``.

    ``path`` need not exist. The parent directories are created. Raises DaemonUnavailable,
    DaemonRefused, BadMessage.
    """
    return _copy_path(connections, CopyPathOf(real_path_of(path), opened=False))


def room_for(connections: Connections, fds: Sequence[int]) -> RoomEstimate:
    """Query the space needed and available for up to ``LOCATIONS_FILES_MAX`` open files.

    Raises DaemonUnavailable, DaemonRefused, BadMessage.
    """
    answer = _ask(connections, RoomFor(len(fds)), fds)[-1]
    if not isinstance(answer, RoomEstimate):
        raise BadMessage("the daemon's reply does not state the free space")
    return answer


def path_by_settings(real_path: bytes, config_file: Path | None = None) -> bytes:
    """Return where a daemon with these settings has or would have the caller's copy.

    Chooses the first of the configured cache directories and root's that has the copy, or else the
    first. A directory of another user is never chosen: the default is below /var/tmp, where any
    user could have created it. Raises ConfigError, DirectoryUnusable.
    """
    with IMPORTING:
        from swarmcache.engine.config import load

    uid = os.geteuid()
    user = user_name(uid)
    settings = load({}, os.environ, config_file, uid)
    directories = [*map(os.fsencode, settings.cache.dirs), os.fsencode(default_cache_dir(0))]
    below = b"/" + os.fsencode(user) + real_path
    owners = {directory: _owner_of(directory) for directory in directories}
    places = [each + below for each, owner in owners.items() if owner in (None, 0, uid)]

    if there := next(filter(os.path.lexists, places), None):
        return there
    first, owner = next(iter(owners.items()))
    if owner not in (None, 0, uid):
        whose = f"belongs to uid {owner}, who is neither you nor root"
        raise DirectoryUnusable(f"{os.fsdecode(first)} {whose}")
    return first + below


def _owner_of(directory: bytes) -> int | None:
    """Return the owner's uid, or None if the directory is missing or inaccessible."""
    try:
        return os.lstat(directory).st_uid
    except OSError:
        return None


class Tree(Struct, frozen=True):
    """A directory that the daemon handles as a whole."""

    root: Root
    snapshot: Snapshot


class Member(Struct, frozen=True):
    """A path that the user has named, directly or in a bundle.

    ``fault``: why it is no bundle, although it was declared one.
    """

    path: bytes
    is_directory: bool = False
    fault: str = ""


def members_by_path(paths: Iterable[bytes], bundle: bool | None) -> Iterator[Iterable[Member]]:
    """Yield for each path what it lists as a bundle, or else the path itself."""
    return looking_ahead(partial(_members, bundle=bundle), paths)


def _members(path: bytes, bundle: bool | None) -> Iterable[Member]:
    try:
        lines = read_if_bundle(path, bundle)
    except SourceUnreadable:
        lines = None  # the caller gets the same error when it opens the file
    except NoBundle as error:
        return [Member(path, fault=str(error))]
    return [_member(path)] if lines is None else looking_ahead(_member, lines)


def _member(path: bytes) -> Member:
    return Member(path, is_directory(path))


def files_of(members: Iterable[Member], on_fault: Callable[[bytes, str], None]) -> Iterator[bytes]:
    """Yield the members' paths, with each directory replaced by its files.

    ``on_fault`` is called with the path and the cause for what is left out of a directory, and for
    a declared bundle that is not one.
    """
    for member in members:
        if member.fault:
            on_fault(real_path_of(member.path), member.fault)
        elif member.is_directory:
            yield from _listed_files(member.path, on_fault)
        else:
            yield member.path


def expand(
    connections: Connections,
    members: Iterable[Member],
    on_fault: Callable[[bytes, str], None],
    *,
    copy: bool,
) -> Iterator[bytes | Tree]:
    """Like ``files_of``, but yield one ``Tree`` for a directory that has a snapshot.

    ``copy``: cache such a directory too.
    """
    for member in members:
        if not member.is_directory:
            yield from files_of([member], on_fault)
            continue

        try:
            root = Root(member.path)
        except SourceUnreadable as error:
            on_fault(real_path_of(member.path), str(error))
            continue
        if (snapshot := snapshot_of(connections, root, copy=copy)) is None:
            yield from _listed_files(member.path, on_fault)
            continue

        for entry in snapshot.originals:
            original = entry.real_path(root.path)
            if os.path.isfile(original) or os.path.isdir(original):  # not a FIFO or a device
                on_fault(original, entry.target.decode(errors="replace"))
        yield Tree(root, snapshot)


def _listed_files(directory: bytes, on_fault: Callable[[bytes, str], None]) -> Iterator[bytes]:
    """The files of a directory that is handled file by file."""
    try:
        listing = Listing(directory)
    except SourceUnreadable as error:
        on_fault(real_path_of(directory), str(error))
        return
    for name, reason in listing.unseen.items():
        on_fault(os.path.join(listing.root, name), reason)
    yield from listing.files


# --- the daemon ----------------------------------------------------------------------------------


class _Packed(Struct, frozen=True):
    """A small file that is located singly too. ``found``: the holders of its pack."""

    found: FileLocations


# A file to locate: by its path, by its path and its pack, or already located.
_Target = bytes | _Packed | FileLocations
_AskPacks = Callable[[Root, Sequence[Segment]], list[Locations]]


def _targets(
    connections: Connections, members: Iterable[Member], ask_packs: _AskPacks
) -> Iterator[_Target]:
    """Yield the files of ``expand``, then an entry for each failure."""
    faults: list[FileLocations] = []
    for item in expand(
        connections, members, lambda *fault: faults.append(_unreadable(*fault)), copy=False
    ):
        yield from _tree_targets(item, ask_packs) if isinstance(item, Tree) else [item]
    yield from faults


def _tree_targets(tree: Tree, ask_packs: _AskPacks) -> Iterator[_Target]:
    """Yield a target for each file of a directory. Small files are located by their packs."""
    root = tree.root.path
    opens_small_files = tree.snapshot.files <= OPENED_FILES_MAX
    for batch in batches(tree.snapshot.segments, LOCATIONS_FILES_MAX):
        for segment, pack in zip(batch, ask_packs(tree.root, batch), strict=True):
            for entry in segment.entries():
                if entry.large:
                    yield entry.real_path(root)
                elif entry.kind is Kind.FILE:
                    replicas = tuple(
                        Replica(at.node, at.path + b"/" + entry.name, entry.size_bytes, at.linked)
                        for at in pack.locations
                    )
                    path = os.path.join(root, entry.name)
                    found = FileLocations(path, entry.size_bytes, replicas, pack.more, pack.reason)
                    yield _Packed(found) if opens_small_files else found


def _locate_packs(
    connections: Connections,
    limit: int | None,
    on_notice: Callable[[str], None],
    root: Root,
    segments: Sequence[Segment],
) -> list[Locations]:
    request = PackLocationsOf([(each.pack_digest, each.pack_bytes) for each in segments], limit)
    return _locations(_ask(connections, request, [root.fd]), len(segments), on_notice)


def _locations(
    answers: Sequence[OfPlaces], count: int, on_notice: Callable[[str], None]
) -> list[Locations]:
    """Report the notices among the replies, and return the ``count`` locations."""
    for answer in answers:
        if isinstance(answer, Notice):
            on_notice(answer.text)
    locations = [each for each in answers if isinstance(each, Locations)]
    if len(locations) != count:
        raise BadMessage("the daemon's reply does not match the requested files")
    return locations


def _merged(packed: FileLocations, single: FileLocations, limit: int | None) -> FileLocations:
    """The holders of a file's pack, and the further nodes that have the file singly."""
    known = {(each.node, each.path) for each in packed.replicas}
    further = [each for each in single.replicas if (each.node, each.path) not in known]
    return replace(packed, replicas=(*packed.replicas, *further)[:limit])


def _locate_batch(
    connections: Connections,
    paths: Sequence[_Target],
    limit: int | None,
    on_notice: Callable[[str], None],
) -> Iterator[FileLocations]:
    """Locate one batch. Entries that are ``FileLocations`` already are passed through."""
    found: dict[int, FileLocations] = {}
    to_open: dict[int, bytes] = {}
    for number, target in enumerate(paths):
        if isinstance(target, FileLocations):
            found[number] = target
        else:
            to_open[number] = target.found.path if isinstance(target, _Packed) else target

    asked: dict[int, Source] = {}
    reasons: dict[int, str] = {}
    with opened_sources(list(to_open.values())) as opened:
        for number, source in zip(to_open, opened, strict=True):
            if isinstance(source, Source):
                asked[number] = source
            else:
                reasons[number] = str(source)

        fds = [source.fd for source in asked.values()]
        answers = _ask(connections, LocationsOf(len(fds), limit), fds) if fds else []

    real_paths = side_by_side(real_path_of, [to_open[number] for number in reasons])
    for (number, reason), real_path in zip(reasons.items(), real_paths, strict=True):
        found[number] = _unreadable(real_path, reason)

    locations = _locations(answers, len(asked), on_notice)
    for (number, source), reply in zip(asked.items(), locations, strict=True):
        known = bool(reply.path)
        found[number] = (
            _file_locations(reply) if known else _unreadable(source.real_path, reply.reason)
        )
    for number, target in enumerate(paths):
        single = found[number]
        yield _merged(target.found, single, limit) if isinstance(target, _Packed) else single


def _unreadable(real_path: bytes, reason: str) -> FileLocations:
    """Return the result for a file that the caller cannot open or the daemon rejects."""
    return FileLocations(real_path, reason=reason, readable=False)


def _file_locations(answer: Locations) -> FileLocations:
    replicas = tuple(
        Replica(each.node, each.path, answer.size_bytes, each.linked) for each in answer.locations
    )
    return FileLocations(answer.path, answer.size_bytes, replicas, answer.more, answer.reason)


def _copy_path(connections: Connections, request: CopyPathOf | DirectoryPathOf, *fds: int) -> bytes:
    answer = _ask(connections, request, fds)[-1]
    if not isinstance(answer, CopyPath) or not answer.path.startswith(b"/"):
        raise BadMessage("the daemon's reply has no absolute path")
    return answer.path


def _ask(connections: Connections, request: AboutPlaces, fds: Sequence[int]) -> list[OfPlaces]:
    """Send a request and return all replies, including the final one.

    Raises DaemonUnavailable, DaemonRefused, BadMessage.
    """
    line = encode_request(request)
    connection, reused = connections.send(line, *fds)
    try:
        try:
            answers = _receive(connection)
        except DaemonUnavailable:
            if not reused:
                raise
            connection.close()  # the pooled connection's daemon has exited: retry
            connection, _ = connections.send(line, *fds)
            answers = _receive(connection)
    except BaseException:
        connection.close()
        raise
    connections.give_back(connection)
    if isinstance(answers[-1], Failed):
        raise DaemonRefused(answers[-1].reason)
    return answers


def _receive(connection: Connection) -> list[OfPlaces]:
    answers: list[OfPlaces] = []
    for line in connection.lines(REPLY_MAX_BYTES):
        answers.append(decode_place_answer(line))
        if isinstance(answers[-1], End | Failed | CopyPath | RoomEstimate):
            break
    return answers
