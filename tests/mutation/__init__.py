"""Mutation testing of the functions that guard the promises: ``make test-guards``."""
