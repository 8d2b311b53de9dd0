"""Which nodes have a file, and at which path: ``locate``, ``hosts`` and ``path``."""
