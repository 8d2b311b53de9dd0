"""Helpers for the tests of the engine that gets a file."""
