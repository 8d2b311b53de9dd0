"""Words a refusal for lack of room: one cause, and one remedy that its reader can apply.

The cause is the largest reason for which copies stay. If the request would not fit into an empty
cache either, the cause is the limit.

Invariant: the words name no user or job, and no path but the requested one.
"""

from __future__ import annotations

from collections import Counter
from enum import Enum, StrEnum, auto

from msgspec import Struct, field
from msgspec.structs import replace

from swarmcache.errors import NoSpace, ReasonCode
from swarmcache.values.units import rounded_size
from swarmcache.values.usage import PHRASES, Use


class Limit(StrEnum):
    """What a request exceeds, as a message names it."""

    MAX_USAGE = "cache.max_usage"
    MIN_FREE = "cache.min_free"
    PER_USER = "cache.max_usage_per_user"
    DISK = "the disk"


class Reader(Enum):
    """Who is refused, and so which remedies are within reach."""

    USER = auto()  # of root's daemon
    ADMIN = auto()  # root, or the user who runs the daemon
    JOB = auto()  # with a daemon of its own, which takes its settings from the job


class InBucket(Enum):
    """What a request names in a bucket."""

    OBJECT = auto()
    PREFIX = auto()


class Kept(Struct, frozen=True):
    """The bytes that cannot be evicted, by reason.

    Of those, the requester's job claims ``own_claimed_bytes``, and the requester alone has pinned
    ``own_pinned_bytes``.
    """

    sizes: Counter[Use] = field(default_factory=Counter)
    own_claimed_bytes: int = 0
    own_pinned_bytes: int = 0


class Refusal(Struct, frozen=True):
    """Why a request of ``size_bytes`` gets no room.

    ``room_bytes``: what ``limit`` leaves; in an empty cache if the request ``is_too_large`` for it.
    ``missing_inodes``: 0 unless it is inodes that are lacking. ``is_growing``: the final size is
    unknown, as while an archive is unpacked. ``kept``: at the user's limit, only the user's copies.
    """

    path: str
    size_bytes: int
    limit: Limit
    room_bytes: int
    reader: Reader
    is_too_large: bool = False
    missing_inodes: int = 0
    is_growing: bool = False
    is_for_small_files: bool = False  # of a directory, which cannot be spread over disks
    has_several_disks: bool = False
    in_bucket: InBucket | None = None
    kept: Kept = field(default_factory=Kept)

    @property
    def obstacle(self) -> Use | None:
        """The largest reason for which copies stay; None if the limit alone is the cause."""
        largest = (+self.kept.sizes).most_common(1)
        return largest[0][0] if largest and not self.is_too_large else None


class RefusedRequest(NoSpace):
    """The error for a ``refusal``."""

    def __init__(self, refusal: Refusal) -> None:
        code = ReasonCode.USER_LIMIT if refusal.limit is Limit.PER_USER else ReasonCode.NO_SPACE
        super().__init__(_problem(refusal), remedy=_remedy(refusal), reason_code=code)
        self.refusal = refusal


_MORE_ROOM = {
    Reader.USER: dict.fromkeys(Limit, "ask the admin for more room"),
    Reader.ADMIN: {
        Limit.MAX_USAGE: "raise cache.max_usage",
        Limit.MIN_FREE: "lower cache.min_free",
        Limit.PER_USER: "raise that limit",
        Limit.DISK: "give the cache more disk space",
    },
    Reader.JOB: {
        Limit.MAX_USAGE: "raise $SWARMCACHE_CACHE__MAX_USAGE",
        Limit.MIN_FREE: "lower $SWARMCACHE_CACHE__MIN_FREE",
        Limit.PER_USER: "raise that limit",
        Limit.DISK: "name a larger disk with --cache-dir",
    },
}
ITERATE = "use swarmcache.iter_files in Python"
_WAIT = "try again later"
_PASSING = (Use.CLAIMED, Use.HELD, Use.IN_USE, Use.YOUNG, Use.ADDED, Use.UNFINISHED)
_RELEASE = "let your job release copies (rm, iter_files)"
_FOR_OWN_COPIES = {
    Use.PINNED: "remove pins with 'swarmcache unpin'",
    Use.YOUNG: "remove copies with 'swarmcache rm'",
    Use.JOB_TREES: "remove those that 'swarmcache ls' names",
}


def words_for_mounts(refusal: Refusal) -> str:
    """The cause and the remedy as they follow "the rest does not fit".

    A job cannot release what is mounted, so the limit is named instead of its own copies.
    """
    if refusal.reader is Reader.JOB or _is_own_jobs(refusal):
        refusal = replace(refusal, kept=Kept())
    whose = " your limit" if refusal.limit is Limit.PER_USER and refusal.obstacle else ""
    return f"{whose}, since {_cause(refusal)}: {_remedy(refusal)}"


def _is_own_jobs(refusal: Refusal) -> bool:
    """Whether claims are the obstacle, and the requester's job has most of them."""
    kept = refusal.kept
    return refusal.obstacle is Use.CLAIMED and 2 * kept.own_claimed_bytes > kept.sizes[Use.CLAIMED]


def _are_own_pins(refusal: Refusal) -> bool:
    """Whether pins are the obstacle, and the requester has most of them, or enough."""
    kept = refusal.kept
    if refusal.obstacle is not Use.PINNED:
        return False

    are_enough = 0 < refusal.size_bytes - refusal.room_bytes <= kept.own_pinned_bytes
    return are_enough or 2 * kept.own_pinned_bytes > kept.sizes[Use.PINNED]


def _needs_iterator(refusal: Refusal) -> bool:
    """Whether the reader wants more of a bucket at once than fits. A job has no original of it."""
    if refusal.in_bucket is InBucket.OBJECT:
        return refusal.obstacle in (Use.HELD, Use.YOUNG)  # as the objects before it are
    return refusal.in_bucket is InBucket.PREFIX


def _problem(refusal: Refusal) -> str:
    if refusal.missing_inodes:
        need = f"not enough free inodes: {refusal.path} needs {refusal.missing_inodes:,} more"
        if refusal.obstacle is None:
            return f"{need} than {refusal.limit} leaves"
        return f"{need}, but {_cause(refusal)}"

    size = rounded_size(refusal.size_bytes)
    if refusal.is_for_small_files:
        size = f"{size} for small files"
    elif refusal.is_growing:
        size = f"{size} or more"
    is_at_user_limit = refusal.limit is Limit.PER_USER and refusal.obstacle is not None
    lack = f"at {Limit.PER_USER}" if is_at_user_limit else "not enough free space"
    return f"{lack}: {refusal.path} needs {size}, but {_cause(refusal)}"


def _cause(refusal: Refusal) -> str:
    """The cause as a clause, such as ``3.0 GiB are pinned``."""
    use = refusal.obstacle
    if use is None:
        where = " on one disk" if refusal.has_several_disks else ""
        return f"{refusal.limit} leaves {rounded_size(refusal.room_bytes)}{where}"

    whose = " of yours" if refusal.limit is Limit.PER_USER else ""
    return f"{rounded_size(refusal.kept.sizes[use])}{whose} {_phrase(use, refusal)}"


def _phrase(use: Use, refusal: Refusal) -> str:
    if use is Use.JOB_TREES:
        return "are in trees of live or killed jobs"
    if use is not Use.YOUNG:
        return PHRASES[use]
    if refusal.reader is Reader.JOB:
        return "were given to this job"
    if refusal.limit is Limit.PER_USER:  # where ``min_age_above_share`` applies instead
        return "are young (just used)"
    return "are young (within cache.min_age)"


def _remedy(refusal: Refusal) -> str:
    """The first that applies: iterate, free one's own copies, wait, or get more room."""
    use, reader = refusal.obstacle, refusal.reader
    if _needs_iterator(refusal):
        return ITERATE
    if _is_own_jobs(refusal):
        return _RELEASE

    are_own = refusal.limit is Limit.PER_USER or reader is Reader.JOB or _are_own_pins(refusal)
    may_remove = are_own or (reader is Reader.ADMIN and use is Use.JOB_TREES)
    if use is not None and use in _FOR_OWN_COPIES and may_remove:
        return _FOR_OWN_COPIES[use]
    if use in _PASSING and reader is Reader.USER:
        return _WAIT
    return _MORE_ROOM[reader][refusal.limit]
