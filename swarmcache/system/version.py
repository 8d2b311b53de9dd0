"""The version of swarmcache. The build reads it from here (see ``pyproject.toml``).

It is a constant, because ``importlib.metadata`` is slow to import and searches all of ``sys.path``.
"""

VERSION = "0.17.0"


def software_version() -> str:
    return VERSION


def version_line() -> str:
    """Return the text that ``--version`` prints."""
    return f"swarmcache {VERSION}"
