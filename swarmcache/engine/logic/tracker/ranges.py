"""Chooses the range of chunks that a lease covers, and the member that reads it.

Sets of chunks are bit masks. A *span* is the consecutive chunks that peers exchange in one request.
In a group of packs, ``torrent.pack_ends`` has the chunks in which a pack ends.
"""

from __future__ import annotations

from collections.abc import Iterator

from swarmcache.chunks import full_mask
from swarmcache.engine.logic.groups import READ_MAX_BYTES
from swarmcache.engine.logic.tracker.nodes import Node
from swarmcache.engine.logic.tracker.torrent_record import Member, TorrentRecord
from swarmcache.engine.wire.snapshot import PACK_MAX_BYTES
from swarmcache.values.file_servers import BUCKET_SERVER_PREFIX

# The target time for reading one range. Longer ranges lose more when a holder dies; shorter ones
# need more round trips to the tracker.
RANGE_S = 0.5
# A lease costs several milliseconds of messages and threads, and its chunks travel in short spans
# if it has few. Readers may finish this much apart.
RANGE_MIN_S = 0.1
RANGE_MAX_S = 2.0  # for a range that is lengthened to fill a span, or to keep a bucket busy
RANGE_FIRST_BYTES = 4 << 20  # until the file server's rate is measured
REST_MIN_BYTES = 8 << 20  # one request to a bucket
# A node is slow if it takes more than this many times as long as another.
SLOW_FACTOR = 2.0


def choose_range(
    torrent: TorrentRecord,
    reader: Member,
    unread: int,
    bytes_per_s: float,
    slots: int,
    downloads: int,
) -> tuple[int, int]:
    """The first of the ``unread`` chunks, and how many to read from there.

    ``bytes_per_s``: the reader's expected rate, or 0. ``downloads``: how many it has.
    """
    # ``x & -x`` is the lowest set bit: here the first unread chunk, and then the first gap.
    first = (unread & -unread).bit_length() - 1
    gaps = ~(unread >> first)
    consecutive = (gaps & -gaps).bit_length() - 1

    if torrent.pack_ends:
        count = _count_of_packs(torrent, reader, unread.bit_count(), bytes_per_s, slots)
    else:
        count = _count_of_files(torrent, unread.bit_count(), bytes_per_s, slots, downloads)

    # What is read in small ranges travels in short spans through the whole torrent, which costs
    # every node. That happens where the links are much faster than the readers.
    span_bytes = min(torrent.span_bytes, bytes_per_s * RANGE_MAX_S)
    count = max(count, int(span_bytes / torrent.layout.chunk_size_bytes))
    count = min(count, consecutive)

    # A short rest would cost a request and a lease of its own. In a crowd it balances the readers.
    rest_bytes = (consecutive - count) * torrent.layout.chunk_size_bytes
    if _is_alone_at_bucket(torrent) and not torrent.pack_ends and rest_bytes < REST_MIN_BYTES:
        count = consecutive

    # If a pack ends within the range, stop at the last such end.
    up_to_a_pack_end = (torrent.pack_ends >> first & full_mask(count)).bit_length()
    return first, up_to_a_pack_end or count


def _is_at_bucket(torrent: TorrentRecord) -> bool:
    return torrent.file_server.startswith(BUCKET_SERVER_PREFIX)


def _is_alone_at_bucket(torrent: TorrentRecord) -> bool:
    return _is_at_bucket(torrent) and len(torrent.members) == 1


def _count_of_files(
    torrent: TorrentRecord, unread_count: int, bytes_per_s: float, slots: int, downloads: int
) -> int:
    """The length of a range of a file or group of files: the chunks that take ``RANGE_S``.

    A range is at most half of an equal share of the rest, so that all readers finish together.
    At the start the share assumes that all slots will be used, since more nodes may be about to
    join. Later ranges take at least ``RANGE_MIN_S``, unless that is more than one slot's part.

    The node's other downloads count as further work of this size. They keep the slots and the
    links busy, so the files of a directory need not each be spread over all readers.

    A node that reads a bucket alone gets longer ranges. Its long pieces begin and end together, so
    it reads nothing while it stores the last ones of a range.

    For example, 8 nodes with 8 slots read one file of 1,024 chunks, each at 100 chunks per second.
    A range has 50 chunks at first, 20 when 320 are unread, and 10 near the end.
    """
    layout = torrent.layout
    range_s = RANGE_MAX_S if _is_alone_at_bucket(torrent) else RANGE_S
    wanted_bytes = min(bytes_per_s * range_s or RANGE_FIRST_BYTES, layout.size_bytes)
    wanted = max(int(wanted_bytes / layout.chunk_size_bytes), 1)

    readers = slots
    shortest = 1
    if bytes_per_s and unread_count < layout.chunk_count:
        shortest_bytes = min(bytes_per_s * RANGE_MIN_S, layout.size_bytes / slots)
        shortest = int(shortest_bytes / layout.chunk_size_bytes)
        readers = min(slots, len(torrent.members))

    share = -(-unread_count * downloads // (2 * readers)) if readers > 1 else wanted
    return min(wanted, max(share, shortest))


def _count_of_packs(
    torrent: TorrentRecord, reader: Member, unread_count: int, bytes_per_s: float, slots: int
) -> int:
    """The length of a range of packs: the chunks that take ``RANGE_MIN_S`` to read.

    It is that short because peers get none of its chunks before all are read.

    Ranges double from one chunk at the start, when the first node of a crowd has all slots, and
    halve towards the end. No peer waits for a lone node, so it gets whole packs, which cost less.
    """
    is_alone = len(torrent.members) == 1
    range_s = RANGE_S if is_alone else RANGE_MIN_S
    # It is read into memory. Only with file workers is the cost per lease what bounds a node. At a
    # bucket, each lease has its own requests, so more leases in that memory are faster.
    is_long = reader.file_workers and not _is_at_bucket(torrent)
    range_max_bytes = READ_MAX_BYTES if is_long else PACK_MAX_BYTES
    wanted_bytes = min(bytes_per_s * range_s, range_max_bytes)
    wanted = max(int(wanted_bytes / torrent.layout.chunk_size_bytes), 1)

    leased_count = torrent.layout.chunk_count - unread_count
    ramp = leased_count if is_alone else min(leased_count, unread_count)
    return min(wanted, 1 + ramp // slots)


def has_kept_up(download_s: float, fastest_s: float) -> bool:
    """Whether a member's download was not slow, given the shortest one of its torrent."""
    return download_s <= SLOW_FACTOR * fastest_s


def least_busy(line: Iterator[Node]) -> Node | None:
    """The first node, or one with the fewest leases that may pass it; None for an empty line.

    A torrent keeps its members in a *line*: first the one that has just read quickly, and then
    those that have waited longest. But a node that is a little ahead in a list of files is first in
    each of their lines. It would read most of the files, and have to upload them all. So a node
    with fewer leases may pass it.

    All members wait for what a slow node has read. So a node passes only if it has *kept up* with
    the other members in its last download, and has not read much more slowly than the first in
    line. Its reads alone would not show a slow link: eight slots of a busy server each get an
    eighth of its rate.

    With 3, 1, 0 and 0 leases, that is the third node, or the fourth if the third is slow.
    """
    first = next(line, None)
    if first is None:
        return None

    chosen = first
    while chosen.leases and (node := next(line, None)) is not None:
        if len(node.leases) < len(chosen.leases) and _may_pass(node, first):
            chosen = node
    return chosen


def _may_pass(node: Node, first: Node) -> bool:
    reads_slowly = 0 < SLOW_FACTOR * node.read_bytes_per_s < first.read_bytes_per_s
    return node.has_kept_up and not reads_slowly
