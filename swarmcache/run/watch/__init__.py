"""Looks after the mounts and links of a running job, in a process that the agent forks."""
