"""Helpers for the tests of the kinds of input, such as archives and buckets."""
