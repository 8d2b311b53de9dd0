"""Generated jobs, which run with and without swarmcache and must give the same result.

The plain file system is the model. Each step of a job runs on two equal trees, one of them through
swarmcache, and the test checks four invariants:

1. A step has the plain outcome, or differs as a row of ``docs/reference/differences.md`` allows.
2. What the job wrote and kept is at the end on the file server or among the saved files.
3. An original changes only as it would have in the plain run.
4. Another job's request takes nothing away from a running job.

``generator`` makes a ``Job`` from a seed. ``comparison`` runs it on a ``Node``, through the program
``interpreter``, and asks ``differences`` about each deviation. ``__main__`` is the long run.

``staging`` has a second family of jobs, with a rule of its own.
"""
