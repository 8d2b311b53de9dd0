"""``__main__.py srun SRUN ARGUMENT...`` or ``__main__.py enter SWARM COMMAND...``

Run by its path with ``python -IS``, which the job's variables cannot disturb.
"""

import sys

if __name__ == "__main__":
    sys.path.append(__file__.rsplit("/", 5)[0])

    if sys.argv[1] == "srun":
        from swarmcache.commands.run.task.srun import run_srun

        sys.exit(run_srun(sys.argv[2], sys.argv[3:]))
    else:
        from swarmcache.commands.run.task.enter import run_inside

        sys.exit(run_inside(sys.argv[2], sys.argv[3:], or_here=True))
