"""The releases in ``releases.toml``."""

import tomllib
from pathlib import Path
from typing import NamedTuple

FIXTURES = Path(__file__).with_name("fixtures")


class Release(NamedTuple):
    version: str
    commit: str
    fixtures: Path
    protocols: dict[str, int]


def _read():
    table = tomllib.loads(Path(__file__).with_name("releases.toml").read_text())
    return [
        Release(
            version,
            entry.get("commit", entry["fixtures"]),
            FIXTURES / entry["fixtures"],
            entry.get("protocols", {}),
        )
        for version, entry in table.items()
    ]


LISTED = _read()


def since(version):
    """That release and all later ones."""
    versions = [release.version for release in LISTED]
    return LISTED[versions.index(version) :]


def after(version):
    """The later releases. There are none until the next one is frozen."""
    return since(version)[1:]


def until(version):
    """That release and all earlier ones."""
    return LISTED[: len(LISTED) - len(after(version))]
