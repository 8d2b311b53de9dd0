"""The start of a job's tasks: the wrapper of srun, and ``exec``, which enters the job's namespace.

Each task waits for these modules, so they import little, and nothing but the standard library.
"""
