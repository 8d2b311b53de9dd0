"""The processes of ``swarmcache run``, ``start`` and ``stop``: a private swarm for one job.

``coordinator/``, ``agent/``, ``server/``, ``fetcher/``, ``observer/``, ``watch/`` and ``task/`` are
one kind of process each. The other files serve several of them. docs/internals/run.md
follows a job through all of them.
"""
