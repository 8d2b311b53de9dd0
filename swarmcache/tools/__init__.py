"""The commands that inspect, administer and try out a cache, and adapters for other programs.

Each tool has a folder or a file of its name, except that ``cache/`` has ``ls``, ``rm``, ``pin`` and
the like, and ``servers/`` has ``daemon`` and ``tracker``.
"""
