"""``swarmcache run``, ``start`` and ``stop``: a private swarm for one job.

``coordinator/``, ``agent/``, ``server/`` and ``fetcher/`` are one process each. The other files
serve several of them. "The life of a run" in docs/internals/architecture.md follows a job through
all of them.
"""
