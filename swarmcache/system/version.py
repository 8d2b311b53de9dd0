"""The version of the installed package."""

from importlib.metadata import PackageNotFoundError, version


def software_version() -> str:
    """Return the version, or an empty string when running from an uninstalled source tree."""
    try:
        return version("swarmcache")
    except PackageNotFoundError:
        return ""


def version_line() -> str:
    """Return the text that ``--version`` prints."""
    return f"swarmcache {software_version() or '(not installed)'}"
