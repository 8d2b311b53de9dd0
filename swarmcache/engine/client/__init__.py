"""The client of the daemon's local socket, for the command line and for Python programs.

Start reading at ``daemon_client``, then ``route``. A ``get`` of one file imports only the standard
library, so that a hit takes milliseconds.
"""
