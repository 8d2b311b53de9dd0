"""The process that srun or ssh starts on each node."""
