"""Plain values that every part uses, and their text forms: units, paths, ids and defaults."""
