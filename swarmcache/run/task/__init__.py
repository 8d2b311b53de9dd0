"""The start of a job's command and tasks, which enter the job's mount namespace.

    bin/srun            first in the job's PATH; has ``srun.py`` rewrite its arguments
    ssh/, flux/         the hooks of MPICH and Flux; see ``coordinator/ranks.py``
    copy/, rsync/       the wrappers of the copy tools; see ``../copying/``
    swarmcache-task     what a launcher starts on each node; starts Python with ``__main__.py``
    enter.py            enters the namespace
    program.py          becomes the user's program, with the caller's variables and signals

Each task waits for these modules, so they import little, and nothing but the standard library.
"""
