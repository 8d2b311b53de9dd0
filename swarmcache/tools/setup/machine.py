"""The machine that is set up: whose installation it is, and where its files belong."""

from __future__ import annotations

import os
import socket
import sys
import sysconfig
from collections.abc import Mapping
from pathlib import Path

from msgspec import Struct

from swarmcache.errors import ConfigError, LocalError
from swarmcache.values.locations import SYSTEM_CONFIG, home_dir


class Machine(Struct, frozen=True):
    """The target of ``setup``: this machine, or a node image below ``--root``.

    All paths are as the servers will see them; ``staged`` gives the place to write to.

    ``uid`` runs the servers. ``root`` is "/", or the directory of an image.
    """

    uid: int
    host_name: str
    environ: Mapping[str, str]
    root: Path
    command: Path
    settings_file: Path
    units_dir: Path

    @classmethod
    def detect(cls, environ: Mapping[str, str], root: Path | None, command: Path | None) -> Machine:
        """Describe the target, given ``--root`` and ``--command``.

        Raises ConfigError, LocalError.
        """
        uid = 0 if root else os.geteuid()
        settings_file, units_dir = Path(SYSTEM_CONFIG), Path("/etc/systemd/system")
        if uid != 0:
            home = home_dir(environ, uid)
            if home is None:
                raise LocalError(f"uid {uid} has no home directory", remedy="set HOME")
            settings_file = Path(home, ".config/swarmcache/config.toml")
            units_dir = Path(home, ".config/systemd/user")
        root = Path(os.path.realpath(root or "/"))
        command = _within(root, Path(os.path.abspath(command or _installed_command())))
        if root == Path("/") and not _is_program(command):
            raise ConfigError(f"option --command: {command} is not an executable file")
        return cls(uid, socket.gethostname(), environ, root, command, settings_file, units_dir)

    @property
    def is_system(self) -> bool:
        return self.uid == 0

    @property
    def is_image(self) -> bool:
        return self.root != Path("/")

    def staged(self, path: Path) -> Path:
        """The place at which this process reaches a path of the machine."""
        return self.root / _within(self.root, path).relative_to("/")


def _within(root: Path, path: Path) -> Path:
    """A path below ``root`` as seen from inside it. Other paths are unchanged."""
    return "/" / path.relative_to(root) if path.is_relative_to(root) else path


def _installed_command() -> Path:
    """The real path of the ``swarmcache`` command of this installation. Raises LocalError."""
    directories = [Path(sysconfig.get_path("scripts"))]
    started = Path(os.path.realpath(sys.argv[0]))
    if started.name in ("swarmcache", "swarmcache-main"):  # not for python -m
        directories.insert(0, started.parent)
    for directory in directories:
        if _is_program(directory / "swarmcache"):
            return (directory / "swarmcache").resolve()
    raise LocalError(
        f"the swarmcache command is not in {directories[0]}", remedy="name it with --command"
    )


def _is_program(path: Path) -> bool:
    return os.path.isfile(path) and os.access(path, os.X_OK)
