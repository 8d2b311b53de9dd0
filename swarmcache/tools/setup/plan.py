"""The plan of ``setup``: decides what happens to each file, writes them, and reports on it.

Invariant: nothing is written unless every file is new, can stay, or may be replaced. A secret is
never replaced: that would cut off every node that has the old one, and could not be undone.
"""

from __future__ import annotations

import os
import secrets
import shlex
import shutil
import stat
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from msgspec import Struct

from swarmcache.engine.config import Config, load_secrets
from swarmcache.engine.net.interfaces import advice_on_advertised
from swarmcache.errors import ConfigError, LocalError, UsageError
from swarmcache.store.files.cache_root import check_places
from swarmcache.tools.installing import write_files
from swarmcache.tools.setup.machine import Machine
from swarmcache.tools.setup.settings import (
    Request,
    advertised,
    disagreements,
    existing_settings,
    new_settings,
    settings_text,
)
from swarmcache.tools.setup.systemd import DAEMON, SOCKET, TRACKER, check_command, unit_files
from swarmcache.values.locations import find_config_file
from swarmcache.values.units import HostPort

SECRET_BYTES = 32
SECRET_MODE = 0o600
PUBLIC_MODE = 0o644  # every client reads the settings

COLUMNS = 80
DONE = {"create": "created", "keep": "kept", "replace": "replaced"}

Steps = Iterator[tuple[str, list[str]]]  # an instruction and its commands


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


class Plan(Struct, frozen=True):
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


def report_lines(plan: Plan, *, dry_run: bool) -> Iterator[str]:
    """What happened to each file, and the remaining steps as commands."""
    for file in plan.files:
        verb = f"would {file.action}" if dry_run else DONE[file.action]
        remark = f" (old file: {file.backup.name})" if file.action == "replace" else ""
        yield f"{verb} {file.path}{remark}"
        if dry_run and file.text and not file.is_secret:
            yield textwrap.indent(file.text, "    ")
    for note in _notes(plan):
        yield ""
        yield _wrapped(note)
    yield ""
    yield "Left to do:"
    parts = (_copy_secret, _make_directories, _open_ports, _link_commands, _start, _join, _check)
    steps = (step for part in parts for step in part(plan))
    for number, (instruction, commands) in enumerate(steps, 1):
        yield ""
        yield _wrapped(f"{number}. {instruction}", "   ")
        yield from (f"     {command}" for command in commands)


def _wrapped(text: str, indent: str = "") -> str:
    return textwrap.fill(
        text, COLUMNS, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False
    )


def _notes(plan: Plan) -> Iterator[str]:
    """Yield the warnings and hints that precede the remaining steps."""
    settings = plan.settings_file
    if settings.action == "replace":
        yield (
            f"Warning: {settings.conflict}. The new file lacks your edits, such as a site list or"
            f" limits. Copy them from {settings.backup} before you restart."
        )

    machine, tracker = plan.machine, plan.config.cluster.tracker
    if tracker.is_loopback:
        yield f"Other machines cannot reach the tracker at {tracker}, a loopback address."
    if plan.request.runs_daemon and not machine.is_image:
        own = advertised(plan.request, machine.host_name, 0)
        if advice := advice_on_advertised(own.host):
            yield f"{advice}."

    written = str(machine.settings_file)
    found = find_config_file(
        machine.environ, machine.uid, lambda file: file == written or os.path.exists(file)
    )
    if found != written and not machine.is_image:
        yield f"Commands read {found} instead of {written}. Remove it, or unset SWARMCACHE_CONFIG."
    if not machine.is_system:
        yield (
            "These are user units, which serve only you. If machines share this home directory, a"
            " unit starts only on those where you ran setup."
        )

    metrics = plan.config.tracker.metrics
    if not plan.request.is_head or metrics is None:
        return
    if metrics.is_loopback:
        yield (
            f"The dashboard and the metrics will be at http://{metrics}/, for this machine only,"
            " because they need no password. To reach them from yours, run:"
        )
        yield f"     ssh -L {metrics.port}:{metrics} {tracker.host}"
    else:
        shown = HostPort(tracker.host, metrics.port) if metrics.is_unspecified else metrics
        yield (
            f"The dashboard and the metrics will be at http://{shown}/. They need no password, so"
            " open that port only to machines that may see them."
        )


def _copy_secret(plan: Plan) -> Steps:
    if not any(file.is_secret for file in plan.files):
        path = plan.config.cluster.secret_file
        assert path is not None
        yield "Copy the secret from the head:", [_scp(plan, plan.machine.staged(path))]


def _scp(plan: Plan, destination: Path | None = None) -> str:
    host, path = plan.config.cluster.tracker.host, plan.config.cluster.secret_file
    source = f"[{host}]:{path}" if ":" in host else f"{host}:{path}"
    return shlex.join(["scp", "-p", source, str(destination or path)])


def _make_directories(plan: Plan) -> Steps:
    """The step that creates missing cache directories.

    The daemon creates a single cache directory itself, but none of several.
    """
    directories = plan.config.cache.dirs
    missing = [str(each) for each in directories if not os.path.isdir(plan.machine.staged(each))]
    if plan.request.runs_daemon and len(directories) > 1 and missing:
        command = shlex.join(["mkdir", "-m", "711", *missing])
        yield "Mount the disks and create the cache directories:", [command]


def _open_ports(plan: Plan) -> Steps:
    ports = []
    if plan.request.is_head:
        ports.append(f"{plan.config.tracker.listen.port}/tcp")
    if plan.request.runs_daemon and (port := plan.config.daemon.listen.port):
        ports += [f"{port}/tcp", f"{port + 1}/tcp", f"{port}/udp"]
    if not ports:
        return
    text = f"If there is a firewall, the other nodes must reach {', '.join(ports)}"
    if not plan.machine.is_system:
        yield f"{text}. Only an admin can open ports.", []
    elif shutil.which("ufw"):
        yield f"{text}. With ufw:", [f"ufw allow {each}" for each in ports]
    else:
        options = " ".join(f"--add-port={each}" for each in ports)
        commands = [f"firewall-cmd --permanent {options}", "firewall-cmd --reload"]
        yield f"{text}. With firewalld:", commands


def _link_commands(plan: Plan) -> Steps:
    machine = plan.machine
    found = shutil.which("swarmcache", path=machine.environ.get("PATH"))
    if machine.is_image or (found and os.path.samefile(found, machine.command)):
        return
    directory = shlex.quote(str(machine.command.resolve().parent))
    if machine.is_system:
        yield "Put the commands on the PATH:", [f"ln -sf {directory}/swarmcache* /usr/local/bin/"]
    else:
        yield "Put the commands on your PATH, also in jobs:", [f'export PATH={directory}:"$PATH"']


def _start(plan: Plan) -> Steps:
    machine, request = plan.machine, plan.request
    services = [TRACKER] * request.is_head + [DAEMON] * request.runs_daemon
    systemctl = "systemctl" if machine.is_system else "systemctl --user"
    commands = [f"{systemctl} daemon-reload", f"{systemctl} enable --now {' '.join(services)}"]
    if replaced := [file.path.name for file in plan.files if file.action == "replace"]:
        # While the socket stays open, jobs wait through the restart.
        restarted = [SOCKET] * (SOCKET in replaced) + services
        commands.append(f"{systemctl} restart {' '.join(restarted)}")
    if machine.is_image:
        command = shlex.join(["systemctl", f"--root={machine.root}", "enable", *services])
        yield "Enable the units in the image:", [command]
    elif machine.is_system:
        yield "Start the units, now and at every boot:", commands
    else:
        text = "Start the units, and keep them running after you log out:"
        yield text, ["loginctl enable-linger", *commands]


def _join(plan: Plan) -> Steps:
    """On the head: the step with the commands that set up the other nodes."""
    if not plan.request.is_head:
        return
    words = ["swarmcache", "setup", "--join", str(plan.config.cluster.tracker)]
    if "%H" in plan.request.advertise and plan.request.advertise != "%H":
        words += ["--advertise", plan.request.advertise]
    for directory in plan.config.cache.dirs if plan.request.cache_dirs else ():
        words += ["--cache-dir", str(directory)]
    text = "On every node, install swarmcache, join, and copy the secret"
    shared = "" if plan.machine.is_system else " unless the node shares this home directory"
    yield f"{text}{shared}:", [shlex.join(words), _scp(plan)]


def _check(_: Plan) -> Steps:
    yield "Check the result:", ["swarmcache doctor"]
