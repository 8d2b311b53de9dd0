"""Adapts the system units in ``units/`` to an installation and its settings.

A home directory is often shared, and a user unit that is enabled on one machine is then enabled on
all, including login nodes. User units therefore start only on the hosts that ``setup`` ran on. Each
node adds a drop-in of its own, so nodes never write different content to one file.
"""

from __future__ import annotations

import ctypes
import io
import re
import subprocess
from configparser import RawConfigParser
from importlib.resources import files
from pathlib import Path

from swarmcache.engine.config import Config
from swarmcache.errors import ConfigError, LocalError
from swarmcache.system.libc import libc
from swarmcache.tools.setup.machine import Machine
from swarmcache.tools.setup.settings import Request, advertised
from swarmcache.values.locations import default_cache_dir, default_state_dir

TRACKER = "swarmcache-tracker.service"
DAEMON = "swarmcache.service"
SOCKET = "swarmcache.socket"
HEADER = "# Written by swarmcache setup. Put your changes into a drop-in: systemctl edit.\n"
# A user's systemd knows no system targets, and lacks the privileges for the rest.
SYSTEM_ONLY = (
    "Wants",
    "After",
    "Before",
    "OOMScoreAdjust",
    "ProtectSystem",
    "StateDirectory",
    "CapabilityBoundingSet",
)

START_MAX_S = 90  # systemd's own limit for the start of a unit
UNIT_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_PR_CAPBSET_DROP = 24  # linux/prctl.h
_CAPABILITIES = 64


def unit_files(machine: Machine, request: Request, config: Config) -> dict[str, str]:
    """The text of each unit and drop-in, by its path in the units directory.

    Raises ConfigError for a path that a unit cannot hold.
    """
    found = {}
    if request.is_head:
        found[TRACKER] = _tracker(machine, config)
    if request.runs_daemon:
        found[DAEMON] = _daemon(machine, request)
        found[SOCKET] = _socket(machine, config)
        if not machine.is_system:
            # With "|", one matching condition of all drop-ins is enough.
            condition = f"[Unit]\nConditionHost=|{machine.host_name}\n"
            for unit in (DAEMON, SOCKET):
                found[f"{unit}.d/host-{machine.host_name}.conf"] = condition
    return found


def _tracker(machine: Machine, config: Config) -> str:
    unit = _Unit(TRACKER, machine)
    unit["Service"]["ExecStart"] = f"{_word(machine.command)} tracker"
    if not machine.is_system:
        unit["Unit"]["ConditionHost"] = machine.host_name
    elif config.tracker.state_dir != Path(default_state_dir(0)):
        unit["Service"]["ReadWritePaths"] = _word(config.tracker.state_dir)
    return unit.text()


def _daemon(machine: Machine, request: Request) -> str:
    unit = _Unit(DAEMON, machine)
    # systemd replaces %H on each node. Port 0 stands for the port of daemon.listen.
    is_pattern = "%H" in request.advertise
    address = f"{request.advertise}:0" if is_pattern else advertised(request, machine.host_name, 0)
    unit["Service"]["ExecStart"] = f"{_word(machine.command)} daemon --advertise {address}"
    return unit.text()


def _socket(machine: Machine, config: Config) -> str:
    unit = _Unit(SOCKET, machine)
    unit["Socket"]["ListenStream"] = _escaped(config.daemon.socket)
    first, *others = config.cache.dirs
    if not machine.is_system:
        unit["Socket"].update(SocketMode="0600", DirectoryMode="0700")
    elif not others and first != Path(default_cache_dir(0)):
        # The daemon would create a single directory below an empty mount point. Of several
        # directories it skips a missing one, so one failed disk must not keep it from starting.
        unit["Unit"]["RequiresMountsFor"] = _word(first)
    return unit.text()


class _Unit(RawConfigParser):
    """A packaged unit. For a user's installation it has no system directives."""

    def __init__(self, name: str, machine: Machine) -> None:
        super().__init__(delimiters=["="])
        self.read_string((files("swarmcache.tools.setup") / "units" / name).read_text("utf-8"))
        if not machine.is_system:
            for section in self.sections():
                for directive in SYSTEM_ONLY:
                    self.remove_option(section, directive)
            if self.has_section("Install"):
                self["Install"]["WantedBy"] = "default.target"

    def optionxform(self, optionstr: str) -> str:
        return optionstr  # directives keep their case

    def text(self) -> str:
        buffer = io.StringIO()
        self.write(buffer, space_around_delimiters=False)
        return HEADER + buffer.getvalue().rstrip() + "\n"


def _word(path: Path) -> str:
    """A path as one word of a command line or a list."""
    text = _escaped(path)
    return f'"{text}"' if " " in text else text


def _escaped(path: Path) -> str:
    """Escape specifiers. Raises ConfigError for characters that systemd refuses or interprets."""
    text = str(path)
    if re.search(r"""["'\\$]""", text) or not text.isprintable():
        raise ConfigError(
            f"{text!r}: expected a path without quotes, backslashes, $ and control characters,"
            " because a systemd unit must name it"
        )
    return text.replace("%", "%%")


def check_command(command: Path, *, without_capabilities: bool) -> None:
    """Raise LocalError unless ``command --version`` works under the conditions of a unit.

    ``without_capabilities``: drop root's capabilities, as the tracker's system unit does.
    """
    try:
        done = subprocess.run(
            [command, "--version"],
            cwd="/",
            env={"PATH": UNIT_PATH},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=START_MAX_S,
            check=False,
            preexec_fn=_drop_capabilities if without_capabilities else None,
        )
    except OSError as error:
        cause = error.strerror
    except subprocess.TimeoutExpired:
        cause = f"it did not start within {START_MAX_S} s"
    else:
        if done.returncode == 0:
            return
        last_line = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        cause = last_line or f"exit code {done.returncode}"
    limits = "has none of this shell's variables"
    if without_capabilities:
        limits += ", and the tracker cannot enter other users' private directories"
    raise LocalError(
        f"a unit could not run {command} ({cause}): it {limits}",
        remedy="install swarmcache with the system's Python, for example in /opt, or name another"
        " command with --command",
    )


def _drop_capabilities() -> None:
    """Empty the bounding set, so that root has no capabilities after ``exec``."""
    for capability in range(_CAPABILITIES):
        libc.prctl(_PR_CAPBSET_DROP, ctypes.c_ulong(capability), 0, 0, 0)
