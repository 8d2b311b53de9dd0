"""Decides what happens to each file of an installation, and then writes them.

Invariant: nothing is written unless every file is new, can stay, or may be replaced. A secret is
never replaced: that would cut off every node that has the old one, and could not be undone.
"""

from __future__ import annotations

import os
import secrets
import stat
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from swarmcache.engine.config import Config, load_secrets
from swarmcache.engine.store.cache_places import check_places
from swarmcache.errors import ConfigError, LocalError, UsageError
from swarmcache.tools.installing import write_files
from swarmcache.tools.setup.machine import Machine
from swarmcache.tools.setup.settings import (
    Request,
    disagreements,
    existing_settings,
    new_settings,
    settings_text,
)
from swarmcache.tools.setup.systemd import unit_files
from swarmcache.tools.setup.trial_run import check_command

SECRET_BYTES = 32
SECRET_MODE = 0o600
PUBLIC_MODE = 0o644  # every client reads the settings


@dataclass(frozen=True)
class File:
    """What happens to one file. ``conflict`` says why an existing one is replaced.

    ``path`` is where this process writes it, which for an image is below ``--root``.
    """

    path: Path
    action: Literal["create", "keep", "replace"]
    text: str = field(default="", repr=False)
    conflict: str = ""
    is_secret: bool = False

    @property
    def backup(self) -> Path:
        return self.path.with_name(self.path.name + ".bak")


@dataclass(frozen=True)
class Plan:
    """All that ``setup`` is going to write.

    ``config``: the settings in force afterwards. ``files`` lacks a node's missing secret.
    """

    machine: Machine
    request: Request
    config: Config
    files: list[File]

    @property
    def settings_file(self) -> File:
        path = self.machine.staged(self.machine.settings_file)
        return next(file for file in self.files if file.path == path)

    def write(self) -> None:
        """Write the new files, and backups of those that they replace. Raises LocalError."""
        contents = {}
        try:
            for file in self.files:
                if file.action == "replace" and file.path.is_file():
                    old_mode = stat.S_IMODE(file.path.stat().st_mode)
                    contents[file.backup] = (file.path.read_bytes(), old_mode)
                if file.action != "keep":
                    mode = SECRET_MODE if file.is_secret else PUBLIC_MODE
                    contents[file.path] = (file.text.encode(), mode)
            write_files(contents)
        except OSError as error:
            place = f" in {os.path.dirname(error.filename)}" if error.filename else ""
            raise LocalError(f"cannot write the files{place}: {error.strerror}") from error


def make_plan(machine: Machine, request: Request, *, force: bool) -> Plan:
    """Examine the existing files and change nothing. Raises UsageError, LocalError."""
    config, settings = _settings(machine, request)
    if len(config.cache.dirs) > 1 and request.runs_daemon and not machine.is_image:
        check_places(config.cache.dirs)
    if not machine.is_image:
        check_command(machine.command, without_capabilities=machine.is_system and request.is_head)

    units = [
        _unit(machine.staged(machine.units_dir / name), text)
        for name, text in unit_files(machine, request, config).items()
    ]
    files = [settings, *_secret(machine, request, config), *units]
    for file in files:
        if not Path(os.path.realpath(file.path.parent)).is_relative_to(machine.root):
            raise LocalError(f"a symbolic link leads {file.path} out of {machine.root}")
        if os.path.isdir(file.path):
            raise LocalError(f"{file.path} is a directory", remedy="move it away")

    conflicts = [file.conflict for file in files if file.conflict]
    if conflicts and not force:
        error = UsageError("nothing was written, because these files conflict:")
        for conflict in conflicts:
            error.add_note(f"  {conflict}")
        error.add_note("--force replaces them, and --force --dry-run shows the result first")
        raise error
    return Plan(machine, request, config, files)


def _settings(machine: Machine, request: Request) -> tuple[Config, File]:
    """The settings that will be in force, and whether their file is created, kept or replaced."""
    path = machine.staged(machine.settings_file)
    new = new_settings(machine, request)
    if not os.path.lexists(path):
        return new, File(path, "create", settings_text(new, request))
    try:
        old = existing_settings(machine)
    except ConfigError as error:
        return new, File(path, "replace", settings_text(new, request), str(error))
    problems = disagreements(old, new, request)
    if not problems:
        return old, File(path, "keep")
    new = new_settings(machine, request, old)
    return new, File(path, "replace", settings_text(new, request), f"{path}: {'; '.join(problems)}")


def _secret(machine: Machine, request: Request, config: Config) -> list[File]:
    """Keep an existing secret, or create one on the head. A node without one gets no file.

    Raises ConfigError if the servers would refuse an existing secret.
    """
    assert config.cluster.secret_file is not None
    path = machine.staged(config.cluster.secret_file)
    if os.path.lexists(path):
        load_secrets(path)
        return [File(path, "keep", is_secret=True)]
    if request.is_head:
        return [File(path, "create", secrets.token_hex(SECRET_BYTES) + "\n", is_secret=True)]
    return []


def _unit(path: Path, text: str) -> File:
    """Plan a unit file. An existing one stays if it differs only in comments and white space."""
    if not os.path.lexists(path):
        return File(path, "create", text)
    try:
        old = path.read_text("utf-8", "replace").splitlines() if path.is_file() else []
    except OSError as error:
        raise LocalError(f"cannot read {path}: {error.strerror}") from error
    old, new = (_directives(lines) for lines in (old, text.splitlines()))
    if old == new:
        return File(path, "keep")
    differences = [f'lacks "{line}"' for line in new if line not in old]
    differences += [f'has "{line}"' for line in old if line not in new]
    return File(path, "replace", text, f"{path}: {next(iter(differences), 'has another order')}")


def _directives(lines: list[str]) -> list[str]:
    return [line for line in map(str.strip, lines) if line and not line.startswith("#")]
