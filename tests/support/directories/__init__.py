"""Helpers for the tests of cached directories."""
