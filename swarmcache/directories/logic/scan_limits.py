"""What limits the scans of directories.

* Per directory, one node scans at a time, and the others share its snapshot. The tracker gives out
  this *scan right* (``engine/logic/tracker/scans.py``).
* Per file server, a scan takes one of the ``slots_max`` slots, like a read or a write. The scanning
  client holds it (``engine/client/slot.py``).
* Per user and node, per scan and per request, the constants below apply.
"""

from __future__ import annotations

from swarmcache.directories.logic.grants import TICK_S

# The snapshots that a daemon receives from one user's scans at a time. The scans themselves need no
# such limit, which would make a small one wait for large ones.
SNAPSHOTS_RECEIVED_PER_USER_MAX = 4
# A request gives up on a directory that has changed after so many scans.
SCANS_PER_REQUEST_MAX = 5
# Operations that a client keeps in flight. On a local disk more threads only contend for the GIL.
THREADS_REMOTE = 32
THREADS_LOCAL = 2


def scan_right_timeout_s(stall_s: float) -> float:
    """How long a scan without progress keeps the scan right; the client reports once per tick.

    Other nodes then stop waiting for a client that is suspended, or whose mount hangs.
    """
    return stall_s + 2 * TICK_S
