"""The processes of ``swarmcache run``, ``start`` and ``stop``: a private swarm for one job.

``coordinator/``, ``agent/``, ``server/``, ``fetcher/``, ``observer/``, ``watch/`` and ``task/`` are
one kind of process each. ``commands/`` has the options, and ``logic/`` the decisions and the
closing report. ``mounts/`` makes the mounts, ``workspace/`` has a job's directories, ``copying/``
serves the wrappers of the copy tools, and ``archiving/`` builds the code archive. The loose files
serve several of these. docs/internals/run.md follows a job through all of them.
"""
