"""``swarmcache run``, ``start`` and ``stop``: a private swarm for one job.

The *coordinator* (``swarm``) starts an *agent* on each node through srun or ssh (``launchers``,
``slurm``), and exchanges ``messages`` with it over stdin and stdout. It prints the nodes'
``problems``. An agent (``agent``) creates the node's ``directories`` in suitable ``places``, forks
the daemon (``server``) and cleans up when ``lifetime`` says so: on the coordinator's order, or when
the coordinator and the ``job_processes`` on the node are gone. The ``leftovers`` of a killed agent
are removed by its ``task_epilog``, by the user's next agent, or by an admin's ``slurm_epilog``,
once the jobs of their ``owners`` no longer need them.

The job's ``inputs`` are fetched on each node (``prefetch``, ``fetch``) and get ``links`` there. The
coordinator then decides whether the job can start (``handover``), and builds its ``invocation``.

With ``--share`` the coordinator first reads the common secret (``share``), and no node forks a
tracker. A ``running_daemon`` takes the place of the job's own, and must then meet
``--encrypt``.
"""
