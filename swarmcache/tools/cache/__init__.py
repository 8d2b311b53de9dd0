"""The commands that list, pin, verify and remove copies.

``local.py`` has those for this node, which the daemon answers in ``handler.py``. ``cluster.py`` has
``replicas`` and ``forget``, which it answers in ``admin_handler.py``.
"""
