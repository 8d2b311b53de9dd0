"""Partial files and batches, and the commit that makes them replicas."""
