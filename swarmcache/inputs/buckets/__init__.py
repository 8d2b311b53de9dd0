"""``s3://`` URLs as sources. Only the client has the user's keys, so it reads for its daemon.

``get.py`` is the stage of a request. ``urls.py`` opens an object and ``prefixes.py`` a prefix, each
as a relay (``relays.py``). ``prefixes.Inventory`` decides which listed keys a copy takes, and
``objects.py`` turns them into entries. ``bucket.py`` makes the requests, with the settings that
``connection.py`` finds. ``get.py`` and ``urls.py`` can be imported without the extra ``s3``.
"""
