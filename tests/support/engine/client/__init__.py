"""Helpers for the tests of the client."""
