"""Chooses the files and directories to evict, for space or for their age, and evicts the files."""
