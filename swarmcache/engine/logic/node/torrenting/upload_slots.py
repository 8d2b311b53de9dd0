"""Admission control for uploads: serve a chunk request, queue it, or reply "busy".

The decision uses only the file version and the receiver's number of chunks. ``net/chunk_server.py``
and the simulator send the bytes.

A node keeps asking the peer that has just served it, so slots stay with the same receivers while
there is something to send. If every node has as many slots as requests in flight, this pairs a
torrent's uplinks and downlinks evenly. With 300 simulated nodes they run at 98 % of capacity after
the first second, against 94 % if every request goes to another peer.

A receiver without a slot would starve, however. So one extra request may wait, if its receiver lags
behind one that is being served, or if no other upload is of the same file version. It takes over
the next free slot, and that slot's previous receiver asks another peer.

A refused receiver is *choked*, as in BitTorrent. It is *unchoked*, and may ask again, when a slot
has stayed free for longer than its last receiver needs to send another request.

An upload is *delayed* if its response has not begun or gone on in time, as with a busy disk. Its
receiver and the choked ones are told so repeatedly, or they would take this node for dead.

Invariant: at most ``uploads_max`` requests are served, and at most ``WAITING_MAX`` wait.
"""

from __future__ import annotations

import math

from msgspec import Struct

from swarmcache.values.ids import VersionId

WAITING_MAX = 1
# A receiver lags if it is more than this many chunks behind another. Simulated flash crowds finish
# soonest with 2 to 4. A receiver without chunks lags behind any that has one; otherwise it could
# get nothing of a short file for seconds.
LAG_CHUNKS = 2
# A slot is idle when it has been free for this fraction of its last upload's duration. A receiver
# that needs more than a tenth of that between two requests pipelines them; see ``pipelines.py``.
IDLE_FRACTION = 0.25
IDLE_MIN_S = 0.002
IDLE_MAX_S = 0.1
CHOKED_MAX = 256  # a receiver that is forgotten asks again when it has no other source
DELAYED_S = 0.5  # also the interval of the notices; a quarter of a request's stall timeout
DELAYED_MAX_S = 10.0  # after that the disk may hang, and the receiver had better go elsewhere


def idle_after_s(upload_s: float) -> float:
    """How long after an upload of this duration a slot that is still free counts as idle."""
    return min(max(IDLE_FRACTION * upload_s, IDLE_MIN_S), IDLE_MAX_S)


class Upload(Struct, eq=False):
    """A receiver that is served or waits."""

    version_id: VersionId
    held_chunks: int  # how many chunks of the file it had at its last request
    receiver: bytes = b""  # its identity
    # Since when its request has waited for a thread or for the disk; infinite if it does not.
    unanswered_since_s: float = math.inf


class UploadSlots:
    """The upload slots of one node."""

    def __init__(self, uploads_max: int) -> None:
        assert uploads_max > 0, "a node needs an upload slot"
        self._uploads_max = uploads_max
        self._uploads: dict[Upload, None] = {}
        self._choked: dict[tuple[bytes, VersionId], None] = {}

    @property
    def full(self) -> bool:
        """All slots are in use."""
        return len(self._uploads) >= self._uploads_max

    @property
    def waiting(self) -> bool:
        """A request waits for the next free slot."""
        return len(self._uploads) > self._uploads_max

    @property
    def has_choked(self) -> bool:
        """A refused receiver waits to hear of a free slot."""
        return bool(self._choked)

    def admit(self, upload: Upload) -> bool:
        """Whether the request is served or may wait. Otherwise the reply is "busy"."""
        taken = len(self._uploads)
        admitted = taken < self._uploads_max or (
            taken < self._uploads_max + WAITING_MAX and self._may_wait(upload)
        )
        if admitted:
            self._uploads[upload] = None
        return admitted

    def leave(self, upload: Upload) -> None:
        """Remove an upload that has ended, has stopped waiting or has already lost its slot."""
        self._uploads.pop(upload, None)

    def choke(self, receiver: bytes, version_id: VersionId) -> None:
        """Remember that a receiver's request for this file version was refused."""
        if len(self._choked) < CHOKED_MAX:
            self._choked[receiver, version_id] = None

    def take_choked(self) -> list[tuple[bytes, VersionId]]:
        """The receivers to unchoke, each with its file version; none unless a slot is free.

        Most of them have found another source meanwhile, so all are told at once.
        """
        if self.full:
            return []
        choked = list(self._choked)
        self._choked.clear()
        return choked

    def delayed(self, now_s: float) -> list[tuple[bytes, VersionId]]:
        """The receivers to tell of a delay, each with its file version."""
        receivers = {
            (upload.receiver, upload.version_id): None
            for upload in self._uploads
            if DELAYED_S <= now_s - upload.unanswered_since_s < DELAYED_MAX_S
        }
        return list(receivers | self._choked) if receivers else []

    def _may_wait(self, upload: Upload) -> bool:
        """Whether a receiver lags behind another of the same file, or is the only one for it."""
        alone = True
        enough = upload.held_chunks + LAG_CHUNKS if upload.held_chunks else 0
        for other in self._uploads:
            if other.version_id == upload.version_id:
                alone = False
                if other.held_chunks > enough:
                    return True
        return alone

    def check(self) -> None:
        """Assert the invariant."""
        assert len(self._uploads) <= self._uploads_max + WAITING_MAX, "more uploads than slots"
