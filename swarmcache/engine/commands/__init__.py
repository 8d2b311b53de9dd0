"""The command line: the tables of all commands, what they share, and ``get``."""
