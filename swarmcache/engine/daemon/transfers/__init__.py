"""Carries out downloads."""
