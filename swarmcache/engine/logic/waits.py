"""Time limits that other parts share with the state machines, which are slow to import."""

# A request waits this long for a file server that delivers no chunk. It outlasts the failover of an
# NFS or Lustre server, with its grace period of up to five minutes.
FILE_SERVER_WAIT_S = 600.0
_USUAL_STALL_S, _PATIENCE_MAX = 5.0, 6.0
# A client that reads for its daemon, and is silent for this long, loses its leases.
UNRESPONSIVE_S = 3.0


def patience(stall_s: float) -> float:
    """The factor by which a long ``get.stall`` stretches the timeouts for peers.

    When such a timeout passes, the peer's chunks are read from the file server again. The timeouts
    fit into the default of ``get.stall``; a longer setting leaves more time to a slow peer.
    """
    return min(max(1.0, stall_s / _USUAL_STALL_S), _PATIENCE_MAX)
