"""The part of views that runs in a job's own processes, with the user's rights.

``requests.py`` asks the daemon to fill a view, ``surroundings.py`` records what is in it, and
``follower.py`` keeps it up to date when the job itself calls ``get``.
"""
