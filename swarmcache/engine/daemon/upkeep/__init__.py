"""Background work on the cache."""
