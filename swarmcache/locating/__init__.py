"""Which nodes have a file, and at which path: ``locate``, ``hosts`` and ``path``.

``command.py`` has the options and the output, ``client.py`` asks, and the daemon answers in
``handler.py``.
"""
