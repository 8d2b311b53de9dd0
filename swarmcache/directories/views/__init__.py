"""The views of jobs, whose layout is in ``values/views.py``.

``client/`` runs in the job and asks for them, and ``daemon/`` passes that on to ``store/views/``.
"""
