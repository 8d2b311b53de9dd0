"""Time limits that commands share with the state machines, which are slow to import."""

# A request waits this long for a file server that delivers no chunk. It outlasts the failover of an
# NFS or Lustre server, with its grace period of up to five minutes.
FILE_SERVER_WAIT_S = 600.0
_USUAL_STALL_S, _PATIENCE_MAX = 5.0, 6.0


def patience(stall_s: float) -> float:
    """The factor for the timeouts of peers, whose chunks are read again when one passes.

    They fit into the default of ``get.stall``. A longer one leaves more time to a slow peer.
    """
    return min(max(1.0, stall_s / _USUAL_STALL_S), _PATIENCE_MAX)
