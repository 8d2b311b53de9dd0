"""The cluster rig that tests and benchmarks share: hosts, Slurm and file servers on one machine."""
