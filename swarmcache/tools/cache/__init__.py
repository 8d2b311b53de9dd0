"""The commands that list, find, fill and empty the caches of nodes."""
