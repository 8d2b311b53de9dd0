"""Calls to a file server that may hang."""
