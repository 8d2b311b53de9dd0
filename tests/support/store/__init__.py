"""Helpers for the tests of the cache on disk."""
