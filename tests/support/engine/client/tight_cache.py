"""The settings of a cache that is too small for all files of a call."""

TIGHT = """
[cache]
max_usage = "18MiB"  # of which 8 MiB are headroom
min_free = "1MiB"
min_age = "0s"
"""
