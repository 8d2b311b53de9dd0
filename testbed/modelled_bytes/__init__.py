"""Real daemons whose bulk bytes only take modelled time, so that one machine can move terabytes.

``cluster.py`` is the interface for tests and benchmarks. In each daemon, ``replacements.py`` takes
over the calls that move or hash bulk bytes, and ``hardware.py`` makes them wait.

Everything else is real: processes, sockets, timeouts, files, journals and the index. No content is
checked. The model has no seeks, packet loss or encryption, and uploads come from memory. Its links
are more regular than real ones, and its bytes do not evict the CPU's caches.
"""
