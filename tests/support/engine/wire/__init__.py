"""Helpers for the tests of the protocols and connections."""
