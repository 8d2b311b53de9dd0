"""The views of jobs, whose layout is in ``values/views.py``.

``daemon/`` fills, charges and removes them. ``client/`` runs in the job, and asks for that.
"""
