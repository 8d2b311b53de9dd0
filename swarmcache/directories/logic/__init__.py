"""Decisions about cached directories: their snapshots, requests and copies."""
