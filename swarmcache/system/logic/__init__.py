"""Policies for threads and file modes, without I/O."""
