"""Speeds up the imports and the garbage collection of swarmcache's own programs."""

from __future__ import annotations

import gc
import os
from collections.abc import Iterator
from contextlib import contextmanager

_CERTIFICATES = "SSL_CERT_FILE"  # read by OpenSSL
# Net allocations between two garbage collections; Python's default is 700 to 2,000.
YOUNG_OBJECTS_MAX = 50_000


@contextmanager
def lasting_imports() -> Iterator[None]:
    """Disable garbage collection in this block, then freeze all objects (``gc.freeze``).

    Scanning modules repeatedly while they load, and once more at exit, takes a quarter of the CPU
    time that a daemon spends on imports. Each later scan would stall all clients for 30 ms
    (measured while evicting 100,000 files).

    Only for swarmcache's own programs: a library must leave the collector, and TLS, alone.
    """
    gc.disable()
    try:
        with without_certificates():
            yield
    finally:
        gc.freeze()
        gc.enable()


def collect_garbage_rarely() -> None:
    """Tune the garbage collector for a process with thousands of connections or files.

    A connection's pending read lives until its next message. With the default threshold it reaches
    the oldest generation, and the full collections that this causes take a third of the CPU time.
    """
    gc.set_threshold(YOUNG_OBJECTS_MAX)


@contextmanager
def without_certificates() -> Iterator[None]:
    """Hide the system's CA certificates from OpenSSL during the block.

    The import of aiohttp parses them all twice, which takes as long as the rest of that import.
    swarmcache uses no TLS.
    """
    former = os.environ.get(_CERTIFICATES)
    os.environ[_CERTIFICATES] = os.devnull
    try:
        yield
    finally:
        if former is None:
            del os.environ[_CERTIFICATES]
        else:
            os.environ[_CERTIFICATES] = former
