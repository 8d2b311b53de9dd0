"""Careful use of the local file system, without knowledge of replicas."""
