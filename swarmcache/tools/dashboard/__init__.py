"""The tracker's web dashboard: ``server.py`` serves the page in ``static/`` and its data.

``logic/`` decides what the data says.
"""
