"""Fills, charges and removes the views of jobs (``values/views.py``).

A job cannot make or remove a view's hard links itself. The files may be root's, and a change of
links changes a file's ctime, by which the daemon recognises a modified one.
"""
