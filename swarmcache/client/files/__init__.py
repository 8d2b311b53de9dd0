"""Requests for single files."""
