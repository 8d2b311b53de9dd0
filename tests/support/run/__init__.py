"""Helpers for the tests of ``run``."""
