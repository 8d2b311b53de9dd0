"""Finds the files and directories that go, for room or for their age, and removes them."""
