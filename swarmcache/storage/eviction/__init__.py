"""Removes copies, for space or for their age."""
