"""The SQLite index of a cache directory."""
