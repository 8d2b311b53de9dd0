"""The inputs other than plain paths: archives, buckets, bundles, environments and the Hub.

Each kind begins at the ``get.py`` of its folder. A bundle begins at ``bundle_get.py``, and
``patterns.py`` has the globs that URLs and ``hf://`` names share.
"""
