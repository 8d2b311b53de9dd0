"""The local socket and its clients."""
