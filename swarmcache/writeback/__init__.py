"""``swarmcache cp``: copies to a file server as the user, under a slot.

``command.py`` has the options, and ``main.py`` the output. ``copy.py`` passes the sources to
``file_list.py``, or with a directory among them to ``tree/``. Both copy a file with ``file.py``,
and share what ``session.py`` has. ``daemon/`` is the daemon's part, and ``logic/`` has the
decisions of ``-r``.
"""
