"""Handlers of local requests, one module for each family of requests."""
