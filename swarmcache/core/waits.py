"""Time limits that commands share with the state machines, which are slow to import."""

# A request waits this long for a file server that delivers no chunk. It outlasts the failover of an
# NFS or Lustre server, with its grace period of up to five minutes.
FILE_SERVER_WAIT_S = 600.0
