"""Identifies and reads the files on file servers."""
