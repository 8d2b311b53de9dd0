"""``s3://`` URLs as sources. Only the client has the user's keys, so it reads for its daemon.

``get.py`` is the stage of a request. ``urls.py`` opens an object and ``prefixes.py`` a prefix, each
as a relay (``relays.py``). ``bucket.py`` makes the requests, with the settings that
``connection.py`` finds. Only ``bucket.py`` and what it imports need the extra ``s3``.
"""
