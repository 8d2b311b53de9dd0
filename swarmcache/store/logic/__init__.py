"""Decisions of the store."""
