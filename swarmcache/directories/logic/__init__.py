"""Decisions about cached directories: their requests, packs and copies."""
