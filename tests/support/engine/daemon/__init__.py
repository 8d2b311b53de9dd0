"""Helpers for the tests of the daemon, the tracker and their state machines."""
