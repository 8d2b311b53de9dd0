"""Helpers for the tests of ``cp``."""
