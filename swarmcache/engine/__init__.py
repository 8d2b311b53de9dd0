"""The engine, which gets a file. ``docs/internals/architecture.md`` has a map of its parts."""
