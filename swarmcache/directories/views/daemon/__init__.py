"""Handles the requests for the views of jobs, which ``store/views/`` carries out."""
